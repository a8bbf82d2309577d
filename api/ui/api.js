// Calls to the API of the node that served the page, the state of the connection to it, and the caller's token.

/** The base URL of the API. It is the parent of `/ui/`, so it is correct even if a proxy adds a path prefix. */
const BASE = new URL('..', document.baseURI);

/** Default timeout of a call in milliseconds. */
const TIMEOUT = 15_000;

/** Error codes that make a failed linearizable read worth retrying as a stale read. */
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
export function path(literals, ...values) {
  return literals.reduce((whole, text, index) => whole + segment(values[index - 1]) + text);
}

/** Formats a query string, omitting null, false and empty values. An array produces one parameter per item. */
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

/** The key under which the token is stored in `sessionStorage`, which the browser clears when the tab is closed. */
const TOKEN_KEY = 'roster-token';

/** The signed-in user: their token, and the name and grants that the node reports for it. */
export const caller = {
  token: storedToken(),
  /** The token's name; null if the node requires no token. */
  name: null,
  /** Grants such as `read pay-*`; null until they have been fetched from the node. */
  grants: null,
  /** True if the node has rejected a request because the token is missing or not valid. */
  isRejected: false,
  /** Callback that reopens the page when the user's permissions may have changed. `reopenPage` also calls it. */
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

/** A stale read, because the dashboard must also open while the cluster has no leader. */
const WHOAMI = 'v1/whoami?consistency=stale';

/** Asks the node for the caller's name and grants, if they are not known. */
export async function identify(signal) {
  if (!caller.grants) Object.assign(caller, await call('GET', WHOAMI, { signal }));
}

/** Clears the user's cached grants (permissions) and renders the current page again, which refetches them. */
export function reopenPage() {
  caller.grants = null;
  caller.onGrantsStale();
}

/** Switches to another token. Throws if the node does not accept it. */
export async function signIn(token) {
  Object.assign(caller, await call('GET', WHOAMI, { token }), { token, isRejected: false });
  storeToken(token);
}

export function signOut() {
  storeToken('');
  // Reload the page, so that no data that was read with the token stays in memory.
  location.reload();
}

const ACCESS_LEVELS = ['read', 'join', 'operate', 'admin'];
const KEY_ACCESS_LEVELS = ['read-keys', 'write-keys', 'admin'];

/** Returns whether the caller has access to `name` at the given `level` or higher. If `name` is `*`, the caller needs
 *  a grant that covers all names. */
export function may(level, name = '*') {
  return hasGrant(ACCESS_LEVELS, level, name);
}

/** Like `may`, for a key of the key-value store. */
export function mayUseKey(level, key) {
  return hasGrant(KEY_ACCESS_LEVELS, level, key);
}

/** `levels` lists the access levels that count, lowest first. */
function hasGrant(levels, level, name) {
  return caller.grants?.some((grant) => {
    const [granted, pattern] = grant.split(/ (.*)/s);
    const covers = pattern.endsWith('*') ? name.startsWith(pattern.slice(0, -1)) : name === pattern;
    return covers && levels.indexOf(granted) >= levels.indexOf(level);
  });
}

/** The state of the connection to the node. Listeners are called after each change. */
export const connection = {
  /** The time at which the node became unreachable; null while it responds. */
  unreachableSince: null,
  lastResponseAt: null,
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

/** Records that the node has responded, either to a call or on a watch. */
export function markReachable() {
  connection.lastResponseAt = new Date();
  if (connection.unreachableSince) updateConnection({ unreachableSince: null });
}

export function markUnreachable() {
  if (!connection.unreachableSince) updateConnection({ unreachableSince: new Date() });
}

const revisions = new WeakMap();

const rawBodies = new WeakMap();

/** Returns the raw JSON text of a response. Unlike the parsed value, it keeps numbers exactly as they were written. */
export function textOf(response) {
  return rawBodies.get(response);
}

/** Returns the revision of a response. A watch can start from this revision. */
export function revisionOf(response) {
  return revisions.get(response);
}

async function call(method, to, { body, signal, timeout = TIMEOUT, ...request } = {}) {
  const startedAt = new Date();
  const timeoutSignal = AbortSignal.timeout(timeout);
  Object.assign(request, { method, signal: signal ? AbortSignal.any([signal, timeoutSignal]) : timeoutSignal });
  if (body !== undefined) {
    request.headers = { 'Content-Type': 'application/json', ...request.headers };
    request.body = body instanceof Blob ? body : JSON.stringify(body);
  }
  let response;
  let text;
  try {
    response = await send(to, request);
    text = await response.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    // The node counts as unreachable only if it has not responded to any other call since this one began.
    if (!(connection.lastResponseAt > startedAt)) markUnreachable();
    const detail = 'this node does not respond';
    throw new ApiError({ code: 'no-response', detail, outcome: method === 'GET' ? 'none' : 'unknown' });
  }
  markReachable();
  const parsed = parseJson(text);
  if (parsed && typeof parsed === 'object') {
    revisions.set(parsed, Number(response.headers.get('Roster-Revision')));
    rawBodies.set(parsed, text);
  }
  if (!response.ok) throw errorOf(response, parsed);
  return parsed;
}

function errorOf(response, parsed) {
  return new ApiError(parsed ?? { code: 'malformed', detail: response.statusText, status: response.status });
}

function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** Reads with linearizable consistency, and falls back to a stale read if the node cannot serve that. A node without a
 *  leader takes seconds to reject a read, so after one fallback all reads are stale until `probe` succeeds. */
export function get(to, parameters, signal) {
  return read('GET', to, { parameters, signal });
}

/**
 * Sends a dry-run POST request, which changes nothing. If the node cannot serve it from up-to-date data, the request is
 * retried as a stale read.
 */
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

/** The last linearizable read that the node rejected. `probe()` repeats this read to check whether the node has
 *  recovered. */
let rejected;

/** Aborts linearizable reads while the cluster has no leader, so that they do not wait for an election. */
let leaderExists = new AbortController();

/** Records whether the cluster has a leader, according to its status. */
export function setLeaderExists(exists) {
  if (!exists) leaderExists.abort(new ApiError({ code: 'no-leader', detail: 'the cluster has no leader' }));
  else if (leaderExists.signal.aborted) leaderExists = new AbortController();
}

async function readLinearizable(method, to, request) {
  try {
    const signal = AbortSignal.any([request.signal, leaderExists.signal].filter(Boolean));
    const response = await call(method, to, { ...request, signal });
    updateConnection({ stale: false, noLeader: false });
    return response;
  } catch (error) {
    const stale = STALE_READ_CODES.includes(error.code);
    if (stale) rejected = [method, to, request];
    // A 404 is a valid result of a linearizable read, so it clears the stale flag like a success.
    if (stale || error.status === 404) updateConnection({ stale, noLeader: error.code === 'no-leader' });
    throw error;
  }
}

function readStale(method, to, request) {
  // Only the leader knows the heartbeat times. Without a leader, the node would reject a stale read that asks for them.
  const parameters = { ...request.parameters, ...(connection.noLeader && { heartbeats: null }), consistency: 'stale' };
  return call(method, to, { ...request, parameters });
}

/** Checks whether the node can serve linearizable reads again, by retrying the last read that it rejected. The same
 *  read is reused because the user may not have permission for any other read. */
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

/** Sends a PUT request with query parameters. */
export function putWith(to, parameters, body) {
  return call('PUT', to, { parameters, body });
}

/** Sends a PUT request whose body is `text` in UTF-8. */
export function putBytes(to, parameters, text, headers) {
  return call('PUT', to, { parameters, body: new Blob([text]), headers: { ...headers, 'Content-Type': 'application/octet-stream' } });
}

export function remove(to, parameters, headers) {
  return call('DELETE', to, { parameters, headers });
}
