// Finds apps with problems: apps that have no instance up, have suspect instances, or have recently expired instances.

import { get, revisionOf } from './api.js';
import { STATES, escaped, number } from './dom.js';

/** How long an app is shown as having a problem after one of its instances has expired, in milliseconds. */
export const RECENT = 10 * 60_000;

/** Maximum number of events read when a page opens. */
const EVENTS_MAX = 5_000;

/** An instance is unstable if it has expired at least this many times, with less than ten minutes between expiries. */
export const UNSTABLE_MIN = 3;

/** Maximum number of apps in one response. */
const APPS_MAX = 10_000;

export function total(counts) {
  return STATES.reduce((sum, each) => sum + counts[each], 0);
}

/** Returns the host in an id of the form `ID@HOST`, or null. A `delete` event does not otherwise identify the host. */
export function hostInId(id) {
  return /.@([^@]+)$/s.exec(id)?.[1] ?? null;
}

/** Reads all apps. */
export async function readApps(signal) {
  let apps = [];
  let cursor = null;
  do {
    const response = await get('v1/apps', { limit: APPS_MAX, cursor }, signal);
    apps = apps.concat(response.apps);
    cursor = response.next_cursor;
  } while (cursor);
  return apps;
}

/** Reads up to `limit` of the newest instance events that match `filter` (parameters of `/v1/events`). Returns the
 *  events and the revision of the read. A watch that starts after that revision receives all later events. */
export async function readInstanceEvents(filter, limit, signal) {
  let events = [];
  let revision;
  let cursor;
  // A page can be short or empty although more follow, because the node searches for only a second per request.
  do {
    const parameters = { ...filter, kind: 'instance', limit: limit - events.length, cursor };
    const response = await get('v1/events', parameters, signal);
    revision ??= revisionOf(response);
    events = events.concat(response.events);
    cursor = response.next_cursor;
  } while (cursor && events.length < limit);
  return { events, revision };
}

/** Maximum number of apps for which one call of `readLastEvents` fetches the latest event. */
const EMPTY_MAX = 20;

/** Tracks the instance events of the last ten minutes, to find the apps whose instances have expired. */
export class RecentChanges {
  /** The newest instance event of each app; null if the history has none for the app. */
  lastEvents = new Map();

  /** Expired instances: `app -> Map(id -> { at, isBack, times })`. `at` is the time of the last expiry, in milliseconds
   *  since 1970. `isBack` is true if the instance has registered again since then. `times` counts how often the
   *  instance has expired. The count restarts after ten minutes without an expiry. */
  lost = new Map();

  /** Reads the instance events of the last ten minutes. Returns the revision of the read, so that a watch can resume
   *  from there. */
  async read(signal) {
    const since = new Date(Date.now() - RECENT).toISOString();
    const { events, revision } = await readInstanceEvents({ since }, EVENTS_MAX, signal);
    this.lastEvents.clear();
    this.lost.clear();
    this.add(events.reverse());
    return revision;
  }

  /** Adds events, oldest first. */
  add(events) {
    for (const event of events.filter(({ kind }) => kind === 'instance')) {
      const { app, id } = event;
      this.lastEvents.set(app, event);
      if (!this.lost.has(app)) this.lost.set(app, new Map());
      const lost = this.lost.get(app);
      if (event.event === 'delete' && event.reason === 'expired') {
        const at = Date.parse(event.time);
        const before = lost.get(id);
        lost.set(id, { at, isBack: false, times: before && at - before.at < RECENT ? before.times + 1 : 1 });
      } else if (event.revision === event.incarnation && lost.has(id)) lost.get(id).isBack = true;
    }
  }

  /** Reads the latest event of each app in which no instance is `up`. Skips apps that are already in `lastEvents`. */
  async readLastEvents(apps, signal) {
    const unknown = apps.filter(({ app, counts }) => counts.up === 0 && !this.lastEvents.has(app));
    await Promise.all(unknown.slice(0, EMPTY_MAX).map(async ({ app }) => {
      const { events } = await readInstanceEvents({ app }, 1, signal);
      this.lastEvents.set(app, events[0] ?? null);
    }));
    // A lost host may have emptied many more apps, all in one revision.
    const losses = unknown.map(({ app }) => this.lastEvents.get(app)).filter((last) => last?.reason === 'expired' && hostInId(last.id));
    const empty = new Set(unknown.filter(({ app, counts }) => total(counts) === 0 && !this.lastEvents.has(app)).map(({ app }) => app));
    if (empty.size === 0) return;
    await Promise.all([...new Set(losses.map(({ revision }) => revision))].map(async (revision) => {
      const { events } = await readInstanceEvents({ since: revision - 1, until: revision }, EVENTS_MAX, signal);
      events.filter(({ app }) => empty.has(app) && !(this.lastEvents.get(app)?.revision > revision)).forEach((event) => this.lastEvents.set(event.app, event));
    }));
  }

  /** Returns an app's instances that expired in the last ten minutes, each as `{ app, id, at, isBack, times }`. */
  recent(app) {
    return [...this.lost.get(app) ?? []].map(([id, each]) => ({ app, id, ...each })).filter(({ at }) => Date.now() - at < RECENT);
  }

  /** Returns an app's recently expired instances, like `recent`. If the app is empty because its last instance expired,
   *  that instance is included no matter how long ago it expired. */
  expiries({ app, counts }) {
    const recent = this.recent(app);
    const last = this.lastEvents.get(app);
    const isStale = recent.length === 0 && total(counts) === 0 && last?.reason === 'expired';
    return isStale ? [{ app, id: last.id, at: Date.parse(last.time), isBack: false, times: 1 }] : recent;
  }

  /** Checks an app for problems. `explained` lists the instances to ignore, because their problems are attributed to
   *  their hosts. Returns a copy of `app` with these additional fields:
   *  - `all`: the number of instances
   *  - `changedAt`: the time of the last change, if known
   *  - `lost`: the number of instances that expired in the last ten minutes
   *  - `problem`: a description of the problem, or null
   *  - `severity`: from 0 (no problem) to 4 */
  assess(app, explained = []) {
    const last = this.lastEvents.get(app.app);
    const withHost = new Set(explained.filter(({ state }) => !state).map(({ id }) => id));
    const own = Object.fromEntries(STATES.map((each) => [each, Math.max(0, app.counts[each] - explained.filter(({ state }) => state === each).length)]));
    const recent = this.recent(app.app).filter(({ id }) => !withHost.has(id));
    const unstable = recent.filter(({ times }) => times >= UNSTABLE_MIN).sort((one, other) => other.times - one.times)[0];
    const lost = recent.length;
    const back = recent.filter(({ isBack }) => isBack).length;
    const all = total(app.counts);
    // An empty app counts as down only if its last instance expired. If that instance was deregistered, the app is
    // probably no longer in use.
    const isDown = all > 0 ? app.counts.up === 0 && total(own) > 0 : last?.reason === 'expired' && !withHost.has(last.id);
    const states = STATES.filter((each) => each !== 'up' && app.counts[each] > 0).map((each) => `${number(app.counts[each])} ${each === 'maintenance' ? 'in maintenance' : each}`);
    const troubled = ['suspect', 'unhealthy'].filter((each) => own[each] > 0);
    const problems = [
      isDown ? ['none up', ...states].join(', ') : troubled.map((each) => `${number(app.counts[each])} ${each}`).join(', '),
      lost > 0 && `${number(lost)} expired in the last 10 min${back > 0 ? `, ${back === lost ? 'all' : number(back)} back` : ''}`,
      unstable && `${escaped(unstable.id)} expired ${number(unstable.times)} times: its process stalls, or its TTL is too short`,
    ];
    const severity = [lost > 0, lost > back, troubled.length > 0, isDown].lastIndexOf(true) + 1;
    return { ...app, all, changedAt: last?.time, lost, severity, problem: problems.filter(Boolean).join('; ') || null };
  }
}

/** Compares two results of `assess`: the app with the worst problem comes first. */
export function bySeverity(one, other) {
  return other.severity - one.severity || other.lost - one.lost || (one.app < other.app ? -1 : 1);
}
