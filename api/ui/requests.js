// The holders and waiters of locks and elections, kept up to date by a watch. Each is called a request, and belongs to
// a session.

import { get, may, path } from './api.js';
import { link, name, route, showRevision } from './dom.js';
import { initialState, throttled, watch } from './live.js';

/** Minimum number of milliseconds between two updates of a page. */
const SHOW_EVERY = 500;

/** Maximum number of rows in a table of requests. */
export const ROWS_MAX = 100;

/** Maximum number of API answers that `describer` caches. Each has a session's name or a lock request's start time. */
const KNOWN_MAX = 5_000;

/** Watches the lock and election requests that match `filter` (parameters of `/v1/watch`). Calls `show` with all
 *  current requests, initially and after changes. The requests for one lock are in queue order. */
export async function followRequests(filter, signal, show) {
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

/** Returns a function that adds two fields to each lock request, then calls `show`. The fields are `sessionName` and
 *  `since`, the time at which the request began to hold or wait. Each field costs one API call per request, so callers
 *  pass at most `ROWS_MAX` requests. */
export function describer(signal, show) {
  const known = new Map();
  const once = (key, read) => {
    if (known.size > KNOWN_MAX) known.clear();
    if (!known.has(key)) known.set(key, read().catch(() => null));
    return known.get(key);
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
