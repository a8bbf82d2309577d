// Calls to the API of the node that served the page, the state of the connection to it, and the caller's token.

/** The base URL of the API: the parent of `/ui/`, also behind a proxy that adds a path prefix. */
const BASE = new URL('..', document.baseURI);

/** Default timeout of a call in milliseconds. */
const TIMEOUT = 15_000;

/** Error codes of a linearizable read after which a stale read may still succeed. */
const STALE_READ_CODES = ['no-leader', 'timeout', 'not-ready'];

/** An error response from the node, or a failure to get any response. */
export class ApiError extends Error {
  constructor(body) {
    super(body.detail || body.title || body.code);
    this.code = body.code;
    this.status = body.status ?? 0;
    this.outcome = body.outcome;
    this.retryable = body.retryable;
  }
}

/** Encodes one path segment. Fails for `.` and `..`, which browsers resolve as directories even if they are encoded. */
export function segment(text) {
  if (text === '.' || text === '..') {
    const detail = `browsers cannot request the name "${text}"; use the command line`;
    throw new ApiError({ code: 'unreachable-name', detail });
  }
  return encodeURIComponent(text);
}

/** Encodes the values in a template as path segments: `path\`v1/apps/${app}\`` */
export function path(texts, ...values) {
  return texts.reduce((whole, text, index) => whole + segment(values[index - 1]) + text);
}

/** Formats a query string. Leaves out null, false and empty values. A list repeats its key for each item. */
function queryString(parameters) {
  const search = new URLSearchParams();
  for (const [key, value] of Object.entries(parameters ?? {})) {
    for (const each of Array.isArray(value) ? value : [value]) {
      if (each !== null && each !== undefined && each !== false && each !== '') search.append(key, each);
    }
  }
  const text = search.toString();
  return text ? `?${text}` : '';
}

/** The key of the token in the session storage, which the browser empties when the tab is closed. */
const TOKEN_KEY = 'roster-token';

/** The caller: its token, and its name and grants according to the node. */
export const caller = {
  token: storedToken(),
  /** The token's name; null if the node requires no token. */
  name: null,
  /** Grants such as `read pay-*`; null until the node was asked. */
  grants: null,
  /** True if the node has rejected a request because the token is missing or not valid. */
  isRejected: false,
  /** Callback that reopens the current page. Runs when the caller's grants may have changed, and from `reopenPage`. */
  onGrantsStale: () => {},
};

function storedToken() {
  try {
    return sessionStorage.getItem(TOKEN_KEY);
  } catch {
    return null;
  }
}

function storeToken(token) {
  try {
    sessionStorage.setItem(TOKEN_KEY, token);
  } catch {
    // Without storage, the token lasts until the page is reloaded.
  }
}

/** Sends a request with the caller's token. */
export async function send(to, { parameters, headers, token = caller.token, ...request }) {
  const response = await fetch(new URL(to + queryString(parameters), BASE), {
    ...request,
    cache: 'no-store',
    headers: { ...headers, ...(token && { Authorization: `Bearer ${token}` }) },
  });
  if (response.status === 401 && token === caller.token && !caller.isRejected) {
    Object.assign(caller, { name: null, grants: null, isRejected: true });
    caller.onGrantsStale();
  }
  return response;
}

/** Asks the node for the caller's name and grants, if they are not known. */
export async function identify(signal) {
  if (!caller.grants) Object.assign(caller, await call('GET', 'v1/whoami', { signal }));
}

/** Reopens the current page, and makes it fetch the caller's grants again. */
export function reopenPage() {
  caller.grants = null;
  caller.onGrantsStale();
}

/** Uses another token from now on. Fails if the node does not accept it. */
export async function signIn(token) {
  Object.assign(caller, await call('GET', 'v1/whoami', { token }), { token, isRejected: false });
  storeToken(token);
}

export function signOut() {
  storeToken('');
  // Reload the page, so that no data that was read with the token stays in memory.
  location.reload();
}

const LEVELS = ['read', 'join', 'operate', 'admin'];

/** Returns whether the caller has a grant of at least `level` that covers `name`. The name `*` asks for a grant that
 *  covers all names. */
export function may(level, name = '*') {
  return caller.grants?.some((grant) => {
    const [given, pattern] = grant.split(' ');
    const covers = pattern.endsWith('*') ? name.startsWith(pattern.slice(0, -1)) : name === pattern;
    return covers && LEVELS.indexOf(given) >= LEVELS.indexOf(level);
  });
}

/** The state of the connection to the node. Listeners are called after each change. */
export const connection = {
  /** The time since which the node is unreachable; null while it answers. */
  unreachableSince: null,
  lastAnswerAt: null,
  /** True if the last read was stale, because the node could not serve a linearizable one. */
  stale: false,
  /** True if the last read was stale because no leader is known. */
  noLeader: false,
  listeners: new Set(),
};

function updateConnection(change) {
  const changed = Object.keys(change).some((key) => connection[key] !== change[key]);
  Object.assign(connection, change);
  if (changed) connection.listeners.forEach((listener) => listener());
}

/** Records a response of the node, to a call or on a watch. */
export function markReachable() {
  connection.lastAnswerAt = new Date();
  if (connection.unreachableSince) updateConnection({ unreachableSince: null });
}

export function markUnreachable() {
  if (!connection.unreachableSince) updateConnection({ unreachableSince: new Date() });
}

const revisions = new WeakMap();

const texts = new WeakMap();

/** Returns the raw JSON text of a response. Unlike the parsed value, it keeps numbers exactly as they were written. */
export function textOf(answer) {
  return texts.get(answer);
}

/** Returns the revision of a response, from which a watch can continue. */
export function revisionOf(answer) {
  return revisions.get(answer);
}

async function call(method, to, { body, signal, timeout = TIMEOUT, ...request } = {}) {
  const startedAt = new Date();
  const timeoutSignal = AbortSignal.timeout(timeout);
  Object.assign(request, { method, signal: signal ? AbortSignal.any([signal, timeoutSignal]) : timeoutSignal });
  if (body !== undefined) {
    request.headers = { ...request.headers, 'Content-Type': 'application/json' };
    request.body = body instanceof Blob ? body : JSON.stringify(body);
  }
  let response;
  let text;
  try {
    response = await send(to, request);
    text = await response.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    // The node counts as unreachable only if it has answered no other call since this one began.
    if (!(connection.lastAnswerAt > startedAt)) markUnreachable();
    const detail = 'this node does not answer';
    throw new ApiError({ code: 'no-response', detail, outcome: method === 'GET' ? 'none' : 'unknown' });
  }
  markReachable();
  const answer = parseJson(text);
  if (answer && typeof answer === 'object') {
    revisions.set(answer, Number(response.headers.get('Roster-Revision')));
    texts.set(answer, text);
  }
  if (!response.ok) throw errorOf(response, answer);
  return answer;
}

function errorOf(response, answer) {
  return new ApiError(answer ?? { code: 'malformed', detail: response.statusText, status: response.status });
}

function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** Reads with linearizable consistency, and falls back to a stale read if the node cannot serve that. A node without a
 *  leader takes seconds to reject, so after one fallback all reads are stale until `probe` succeeds. */
export function get(to, parameters, signal) {
  return read('GET', to, { parameters, signal });
}

/** Sends a dry run. It is a POST but changes nothing, so it falls back to stale data like `get`. */
export function dryRun(to, body, signal) {
  return read('POST', to, { body, signal });
}

async function read(method, to, request) {
  if (connection.stale) return readStale(method, to, request);
  try {
    return await readLinearizable(method, to, request);
  } catch (error) {
    if (!STALE_READ_CODES.includes(error.code)) throw error;
    return readStale(method, to, request);
  }
}

/** The last linearizable read that the node could not serve. `probe` repeats it. */
let rejected;

/** Controller that cancels linearizable reads while the cluster has no leader, so that they do not wait for one. */
let leaderExists = new AbortController();

/** Records whether the cluster has a leader, according to its status. */
export function setLeaderExists(exists) {
  if (!exists) leaderExists.abort(new ApiError({ code: 'no-leader', detail: 'the cluster has no leader' }));
  else if (leaderExists.signal.aborted) leaderExists = new AbortController();
}

async function readLinearizable(method, to, request) {
  try {
    const signal = AbortSignal.any([request.signal, leaderExists.signal].filter(Boolean));
    const answer = await call(method, to, { ...request, signal });
    updateConnection({ stale: false, noLeader: false });
    return answer;
  } catch (error) {
    const stale = STALE_READ_CODES.includes(error.code);
    if (stale) rejected = [method, to, request];
    // A 404 is a valid result of a linearizable read, so it clears the stale flag like a success.
    if (stale || error.status === 404) updateConnection({ stale, noLeader: error.code === 'no-leader' });
    throw error;
  }
}

function readStale(method, to, request) {
  // Only the leader knows the last heartbeats. Without a leader, the node would reject a stale read that asks for them.
  const parameters = { ...request.parameters, ...(connection.noLeader && { heartbeats: null }), consistency: 'stale' };
  return call(method, to, { ...request, parameters });
}

/** Checks whether the node can serve linearizable reads again, by repeating the read that it last rejected. The user may
 *  lack the permission for any other read. */
export function probe(signal) {
  const [method, to, request] = rejected;
  return readLinearizable(method, to, { ...request, signal }).catch(() => {});
}

/** Reads a resource that takes no `consistency` parameter, such as the node's own status. `timeout` is in
 *  milliseconds. */
export function getLocal(to, signal, timeout) {
  return call('GET', to, { signal, timeout });
}

/** Reads a file of any size as a `Blob`, without a timeout. Returns it with its revision. */
export async function getFile(to, signal) {
  const response = await send(to, { signal });
  if (!response.ok) throw errorOf(response, parseJson(await response.text()));
  return { file: await response.blob(), revision: response.headers.get('Roster-Revision') };
}

export function post(to, body, signal) {
  return call('POST', to, { body, signal });
}

/** Sends a PUT request. A `Blob` body is sent unchanged as JSON text; any other value is serialized to JSON. */
export function put(to, body, headers) {
  return call('PUT', to, { body, headers });
}

export function remove(to, parameters, headers) {
  return call('DELETE', to, { parameters, headers });
}
