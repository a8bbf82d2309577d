// Finds apps with problems: none of their instances is up, some are suspect, or some expired recently.

import { get, revisionOf } from './api.js';
import { STATES, escaped, number } from './dom.js';

/** Milliseconds for which an expired instance counts as a problem of its app. */
const RECENT = 10 * 60_000;

/** Maximum number of events read when a page opens. */
const EVENTS_MAX = 5_000;

/** An instance is unstable if it expired at least this many times in a row, each less than ten minutes apart. */
const UNSTABLE_MIN = 3;

/** Maximum number of apps in one answer. */
const APPS_MAX = 10_000;

function total(counts) {
  return STATES.reduce((sum, each) => sum + counts[each], 0);
}

/** Reads all apps. */
export async function readApps(signal) {
  let apps = [];
  let cursor = null;
  do {
    const answer = await get('v1/apps', { limit: APPS_MAX, cursor }, signal);
    apps = apps.concat(answer.apps);
    cursor = answer.next_cursor;
  } while (cursor);
  return apps;
}

/** Reads the newest instance events that match `filter` (parameters of `/v1/events`), at most `limit`. Returns them
 *  with the revision after which a watch has to continue. */
async function readInstanceEvents(filter, limit, signal) {
  let events = [];
  let revision;
  let cursor;
  // A page can be short or empty although more follow, because the node searches for only a second per request.
  do {
    const parameters = { ...filter, kind: 'instance', limit: limit - events.length, cursor };
    const answer = await get('v1/events', parameters, signal);
    revision ??= revisionOf(answer);
    events = events.concat(answer.events);
    cursor = answer.next_cursor;
  } while (cursor && events.length < limit);
  return { events, revision };
}

/** Maximum number of apps whose last event one call of `readLastEvents` fetches. */
const EMPTY_MAX = 20;

/** Tracks the instance events of the last ten minutes, to find the apps whose instances have expired. */
export class RecentChanges {
  /** The newest instance event of each app; null if the history has none for the app. */
  lastEvents = new Map();

  /** Expired instances: `app -> Map(id -> { at, isBack, times })`. `at` is the time of the last expiry, in milliseconds
   *  since 1970. `isBack` is true if the instance has registered again since then. `times` counts its expiries in a row
   *  that were less than ten minutes apart. */
  lost = new Map();

  /** Reads the instance events of the last ten minutes. Returns the revision after which a watch has to continue. */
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

  /** Reads the last event of each app in which no instance is up, if it is not known from the recent changes. */
  async readLastEvents(apps, signal) {
    const unknown = apps.filter(({ app, counts }) => counts.up === 0 && !this.lastEvents.has(app));
    await Promise.all(unknown.slice(0, EMPTY_MAX).map(async ({ app }) => {
      const { events } = await readInstanceEvents({ app }, 1, signal);
      this.lastEvents.set(app, events[0] ?? null);
    }));
  }

  /** Returns the app with these fields added: `all`, the number of its instances; `changedAt`, if known; `lost`, the
   *  number of instances that expired in the last ten minutes; `problem`, a text or null; `severity`, from 0 (no
   *  problem) to 4. */
  assess(app) {
    const last = this.lastEvents.get(app.app);
    const recent = [...this.lost.get(app.app) ?? []].map(([id, each]) => ({ id, ...each })).filter(({ at }) => Date.now() - at < RECENT);
    const unstable = recent.filter(({ times }) => times >= UNSTABLE_MIN).sort((one, other) => other.times - one.times)[0];
    const [lost, back] = [recent.length, recent.filter(({ isBack }) => isBack).length];
    const all = total(app.counts);
    // An empty app counts as down only if its last instance expired. If that instance was deregistered, the app is
    // probably no longer in use.
    const isDown = all > 0 ? app.counts.up === 0 : last?.reason === 'expired';
    const states = STATES.filter((each) => each !== 'up' && app.counts[each] > 0).map((each) => `${number(app.counts[each])} ${each === 'maintenance' ? 'in maintenance' : each}`);
    const troubled = ['suspect', 'unhealthy'].filter((each) => app.counts[each] > 0);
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
