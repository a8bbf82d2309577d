// Tracks the holders and waiters of locks and elections with a watch. Both holders and waiters are called requests.
// Each request belongs to a session.

import { get, may, path } from './api.js';
import { link, name, route, showRevision } from './dom.js';
import { initialState, throttled, watch } from './live.js';

/** Minimum number of milliseconds between two updates of a page. */
const SHOW_EVERY = 500;

/** Maximum number of rows in a table of requests. */
export const ROWS_MAX = 100;

/** Maximum number of API responses in the cache of the `describer` function. The cache is used to look up session
 *  names and the start times of lock requests. */
const CACHE_MAX = 5_000;

/** Watches requests to acquire a lock or join an election. `filter` holds the query parameters for `/v1/watch`.
 *  Calls `show` with all current requests once at the start, and again whenever they change. The requests for one
 *  lock are in queue order. */
export async function watchRequests(filter, signal, show) {
  const requests = new Map();
  const apply = (events) => {
    for (const { event, kind, id, revision, value } of events) {
      const key = JSON.stringify([kind, id, value.session, value.owner]);
      if (event === 'put') requests.set(key, { kind, name: id, revision, ...value });
      else requests.delete(key);
    }
  };
  const showAll = () => show([...requests.values()]);
  const read = async () => {
    const { events, revision } = await initialState(filter, signal);
    requests.clear();
    apply(events);
    await showAll();
    return revision;
  };
  const refresh = throttled(showAll, SHOW_EVERY, signal);
  const from = await read();
  watch(filter, from, { signal, onEvents: (events) => { apply(events); refresh(); }, onCompacted: read });
}

/** Returns a function that looks up details for a list of lock requests, and then calls `show`.
 *
 *  The function sets two fields on each request: `sessionName` and `since`. For a holder, `since` is the time when it
 *  acquired the lock. For a waiter, `since` is the time when it started waiting.
 *
 *  Each field takes one API call per request, so pass at most `ROWS_MAX` requests. */
export function describer(signal, show) {
  const cache = new Map();
  const once = (key, read) => {
    if (cache.size > CACHE_MAX) cache.clear();
    if (!cache.has(key)) cache.set(key, read().catch(() => null));
    return cache.get(key);
  };
  const describe = async (request) => {
    const { kind, name: id, session } = request;
    const begin = request.fencing_token ?? request.revision;
    const [found, past] = await Promise.all([
      may('read') && once(session, () => get(path`v1/sessions/${session}`, null, signal)),
      once(`${kind} ${begin}`, () => get('v1/events', { [kind]: id, since: begin - 1, until: begin, limit: 1 }, signal)),
    ]);
    Object.assign(request, { sessionName: found?.name, since: past?.events[0]?.time });
  };
  return (requests) => Promise.all(requests.map(describe)).then(show);
}

/** Links to the page of a session, by its name if it has one. */
export function sessionLink(session, sessionName) {
  return link(route('sessions', session), sessionName ? name(sessionName) : showRevision(session));
}
