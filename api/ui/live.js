// Live updates: a watch for the objects of the open page, and timers. The watch starts after the revision of the
// data that the page has read, so it needs no initial state and misses nothing. After a lost connection it resumes
// from its last complete revision; if the node no longer keeps the changes since then, the page reads its data
// again.
//
// `fetch` is used instead of `EventSource`, which does not report why a watch was rejected.

import { ApiError, markReachable, markUnreachable, reopenPage, send } from './api.js';

/** Milliseconds without data after which a watch is closed. A healthy node sends a progress line (a bookmark) at least
 *  every 10 seconds. */
const SILENCE_MAX = 25_000;

/** Maximum pause in milliseconds that `throttled` adds after a slow call of its callback. */
const PAUSE_MAX = 3_000;

/** Initial and maximum backoff in milliseconds between two attempts to open a watch. The backoff doubles each time. */
const RETRY_FIRST = 300;
const RETRY_MAX = 5_000;

/** Milliseconds for which a hidden page keeps watching. The page then closes its connection, because browsers limit the
 *  number of connections to one server. */
const HIDDEN_MAX = 30_000;

/** Once more than this many events are parsed, they are delivered without waiting for the rest of the network chunk. */
const BATCH_SIZE = 2_000;

const HEADERS = { Accept: 'application/x-ndjson' };

/** Reads the objects that match `filter` (parameters of `/v1/watch`). Returns them as events, with the revision from
 *  which a watch can continue. A stale read is enough, because that watch delivers all later changes. */
export async function initialState(filter, signal) {
  const stop = new AbortController();
  const either = AbortSignal.any([signal, stop.signal]);
  try {
    const response = await send('v1/watch', { parameters: { ...filter, consistency: 'stale' }, headers: HEADERS, signal: either });
    if (!response.ok) throw new ApiError(await response.json());
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let events = [];
    let rest = '';
    let end = -1;
    while (end === -1) {
      const { value, done } = await reader.read();
      if (done) throw new Error('incomplete');
      const lines = (rest + value).split('\n');
      rest = lines.pop();
      events = events.concat(lines.map((line) => JSON.parse(line)));
      end = events.findIndex((event) => event.event === 'initial-state-end');
    }
    return { events: events.slice(1, end), revision: events[0].revision };
  } catch (error) {
    if (signal.aborted || error instanceof ApiError) throw error;
    throw new ApiError({ code: 'no-response', detail: 'this node does not respond' });
  } finally {
    stop.abort();
  }
}

/** Watches the events that match `filter` (parameters of `/v1/watch`) after the revision `from`, until `signal` aborts.
 *  Calls `onEvents` with lists of events. If events were missed, calls `onCompacted`, which must reload the page's data
 *  and return the revision of that data. */
export async function watch(filter, from, { signal, onEvents, onCompacted }) {
  let position = from;
  let pause = RETRY_FIRST;
  const deliver = (events, revision) => {
    pause = RETRY_FIRST;
    position = revision;
    if (events.length > 0) onEvents(events);
  };
  while (!signal.aborted) {
    await waitUntilVisible(signal);
    // Watch with stale consistency: the page cannot fail over to another node, and reports a missing leader separately.
    const end = await readStream({ ...filter, from: position, consistency: 'stale' }, signal, deliver);
    if (signal.aborted) return;
    // A 403 before any progress means that the caller may read this data but not watch it. Give up on the watch; the
    // page then updates only the parts that it polls.
    if (end === 'not permitted' && position === from) return;
    // The token was revoked, or has fewer grants now.
    if (end === 'forbidden' || end === 'not permitted') return reopenPage();
    if (end === 'compacted') {
      try {
        position = await onCompacted();
      } catch {
        // Ignore the error: the next attempt also ends with `compacted`, which retries the reload.
      }
    }
    await sleep(end === 'hidden' ? 0 : pause, signal);
    pause = Math.min(pause * 2, RETRY_MAX);
  }
}

/** Reads one watch connection until it closes, and returns the reason why it closed. */
async function readStream(parameters, signal, deliver) {
  const stop = new AbortController();
  const either = AbortSignal.any([signal, stop.signal]);
  let silenceTimer = setTimeout(() => stop.abort('silent'), SILENCE_MAX);
  let hiddenTimer = null;
  const onVisibility = () => {
    clearTimeout(hiddenTimer);
    if (document.hidden) hiddenTimer = setTimeout(() => stop.abort('hidden'), HIDDEN_MAX);
  };
  document.addEventListener('visibilitychange', onVisibility);
  try {
    const response = await send('v1/watch', { parameters, headers: HEADERS, signal: either });
    markReachable();
    if (!response.ok) return { 403: 'not permitted', 410: 'compacted' }[response.status] ?? 'rejected';
    const parser = new EventParser(deliver);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return parser.end ?? 'disconnected';
      clearTimeout(silenceTimer);
      silenceTimer = setTimeout(() => stop.abort('silent'), SILENCE_MAX);
      markReachable();
      parser.push(value);
    }
  } catch {
    if (stop.signal.reason === 'hidden') return 'hidden';
    if (!signal.aborted) markUnreachable();
    return 'disconnected';
  } finally {
    clearTimeout(silenceTimer);
    clearTimeout(hiddenTimer);
    document.removeEventListener('visibilitychange', onVisibility);
  }
}

/** Splits the stream into lines, and delivers all events of a revision together. */
class EventParser {
  constructor(deliver) {
    this.deliver = deliver;
    this.rest = '';
    this.events = [];
    /** The reason why the watch ended, such as `compacted`. It is taken from the `event` field of the last message
     *  that was not a `put`, `delete` or `bookmark`. */
    this.end = null;
  }

  push(text) {
    const lines = (this.rest + text).split('\n');
    this.rest = lines.pop();
    let revision = null;
    // Number of buffered events that can be delivered, because all events of their revision have arrived.
    let complete = 0;
    for (const line of lines) {
      const event = JSON.parse(line);
      switch (event.event) {
        case 'put':
        case 'delete':
          this.events.push(event);
          if (event.more) continue;
          break;
        case 'bookmark':
          break;
        default:
          this.end = event.event;
          if (event.revision === undefined) continue;
      }
      revision = event.revision;
      complete = this.events.length;
      if (complete > BATCH_SIZE) {
        this.deliver(this.events.splice(0, complete), revision);
        complete = 0;
      }
    }
    if (revision !== null) this.deliver(this.events.splice(0, complete), revision);
  }
}

function waitUntilVisible(signal) {
  if (!document.hidden) return Promise.resolve();
  return new Promise((resolve) => {
    const check = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener('visibilitychange', check);
      resolve();
    };
    document.addEventListener('visibilitychange', check);
    signal.addEventListener('abort', check, { once: true });
  });
}

export function sleep(milliseconds, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, milliseconds);
    signal?.addEventListener('abort', () => { clearTimeout(timer); resolve(); }, { once: true });
  });
}

/** Returns a throttled version of `callback`. Runs of `callback` never overlap. If the returned function is called
 *  during a run, `callback` runs once more afterwards, no matter how many calls were made.
 *
 *  Each run is followed by a pause of `pause` milliseconds. After a slow run, the pause grows to twice the run's
 *  duration, up to `PAUSE_MAX`. This stops a page that searches 100,000 instances from keeping the node busy. */
export function throttled(callback, pause, signal) {
  let requested = false;
  let running = false;
  const run = async () => {
    running = true;
    while (requested && !signal.aborted) {
      requested = false;
      const startedAt = Date.now();
      try {
        await callback();
      } catch {
        // Ignore the error: the page's banner reports errors, and the next requested run tries again.
      }
      await sleep(Math.max(pause, Math.min(PAUSE_MAX, 2 * (Date.now() - startedAt))), signal);
    }
    running = false;
  };
  return () => {
    requested = true;
    if (!running && !signal.aborted) run();
  };
}

/** Wraps the function `read` to detect that the displayed object was deleted. `code` is the error code that indicates
 *  a deletion. If `read` fails with that code, the page is rendered again. The page then shows that the object was
 *  deleted, and waits for it to reappear. */
export function untilDeleted(code, read, signal) {
  return () => read().catch((error) => {
    if (error.code === code && !signal.aborted) reopenPage();
    throw error;
  });
}

/** Calls `callback` periodically while the page is visible. */
export function every(milliseconds, callback, signal) {
  const timer = setInterval(() => { if (!document.hidden) callback(); }, milliseconds);
  signal.addEventListener('abort', () => clearInterval(timer), { once: true });
}
