// Finds hosts with problems, and the app problems that they cause. A lost host with 200 services counts as one problem.

import { get } from './api.js';
import { number, plural } from './dom.js';
import { RECENT, UNSTABLE_MIN, hostInId } from './problems.js';

/** Maximum number of hosts in one response. */
const HOSTS_MAX = 10_000;

/** Maximum number of suspect or draining instances to read. The dashboard reads them to find the instances that are
 *  affected by a suspect or draining host. */
const TRACED_MAX = 10_000;

/** The time window, in milliseconds, for grouping a host's expired instances into a single host failure. The instances
 *  may not all expire at once, because a host can run several agents with different TTLs. */
const TOGETHER = 60_000;

/** How long to keep reporting a host failure that left an app with no instances up, in milliseconds. */
const EMPTIED_FOR = 24 * 3_600_000;

/** Reads all hosts. */
export async function readHosts(signal) {
  let hosts = [];
  let cursor = null;
  do {
    const response = await get('v1/hosts', { limit: HOSTS_MAX, cursor }, signal);
    hosts = hosts.concat(response.hosts);
    cursor = response.next_cursor;
  } while (cursor);
  return hosts;
}

/** Returns how long to cache the host list, in milliseconds. The time equals the number of hosts, so a longer list is
 *  fetched less often. */
export function cacheTtl(hosts) {
  return hosts.length;
}

/** Returns the name of the host that runs an instance, or null if the instance was not registered by a host's agent. */
export function hostOf({ id, hostname }) {
  return hostname && id.endsWith(`@${hostname}`) ? hostname : null;
}

/** Fetches the instances that may be affected by the state of their host. If any host is suspect (expired but not yet
 *  evicted), fetches the suspect instances. If any host is drained, fetches the draining instances. */
async function readAffected(hosts, apps, signal) {
  const states = [
    hosts.some(({ state, counts }) => state === 'suspect' && counts.suspect > 0) && 'suspect',
    hosts.some(({ drained }) => drained) && apps.some(({ counts }) => counts.up === 0 && counts.draining > 0) && 'draining',
  ].filter(Boolean);
  let instances = [];
  let cursor;
  while (states.length > 0 && cursor !== null && instances.length < TRACED_MAX) {
    const response = await get('v1/instances', { filter: `state in (${states})`, limit: TRACED_MAX - instances.length, cursor }, signal);
    instances = instances.concat(response.instances);
    cursor = response.next_cursor ?? null;
  }
  return instances;
}

/** Tracks host problems. The API sends no events for hosts, so this class polls the host list. It infers that a host
 *  was lost when the host's instances expire. */
export class HostProblems {
  hosts = [];
  affected = [];
  readAt = 0;

  /** Invalidates the cached host list if any of `events` suggests that a host's state has changed. */
  add(events) {
    const mayAffectHost = ({ id, reason, value }) => hostInId(id) && (['expired', 'operator'].includes(reason) || value?.state === 'suspect');
    if (events.some(mayAffectHost)) this.readAt = 0;
  }

  async read(apps, signal) {
    if (Date.now() - this.readAt >= cacheTtl(this.hosts)) {
      this.readAt = Date.now();
      this.hosts = await readHosts(signal);
    }
    this.affected = await readAffected(this.hosts, apps, signal);
  }

  /** Assesses all hosts, and returns `{ problems, explained }`.
   *
   *  `problems` is sorted worst first. Each entry has `host`, `problem` (a description), `severity` (as for apps),
   *  `since` and `down` (the host's apps that have no instance up).
   *
   *  `explained` lists the instances whose problem is caused by their host, as `app -> [{ id, state }]`. Expired
   *  instances have no `state`. */
  assess(apps, changes) {
    const byName = new Map(this.hosts.map((line) => [line.host, line]));
    const down = new Set(apps.filter(({ counts }) => counts.up === 0).map(({ app }) => app));
    const expired = Map.groupBy(apps.flatMap((app) => changes.expiries(app)), ({ id }) => hostInId(id));
    const affected = Map.groupBy(this.affected, hostOf);
    const noted = this.hosts.filter((line) => line.is_ambiguous || line.state === 'suspect').map(({ host }) => host);
    const hosts = [...new Set([...noted, ...expired.keys(), ...affected.keys()])].filter(Boolean);
    const all = hosts.map((host) => ({ host, ...assessHost(byName.get(host), expired.get(host) ?? [], affected.get(host) ?? [], down) }));
    return {
      problems: all.filter(({ problem }) => problem).sort((one, other) => other.severity - one.severity || other.down.length - one.down.length || (one.host < other.host ? -1 : 1)),
      explained: Map.groupBy(all.flatMap(({ explained }) => explained), ({ app }) => app),
    };
  }
}

/** Assesses one host. `line` is its entry in the host list, or undefined if it is not listed. */
function assessHost(line, expired, affected, downApps) {
  const lostAt = expired.reduce((last, { at }) => Math.max(last, at), 0);
  const together = expired.filter(({ at }) => lostAt - at < TOGETHER);
  const isGone = (!line || line.state === 'absent') && !together.some(({ isBack }) => isBack);
  // A single expired instance is not attributed to its host: it is only one problem anyway, and any client may put `@`
  // in its id. If the host has come back but an instance has not, that is a problem of the instance's app.
  const lost = together.length > 1 ? together.filter(({ isBack }) => isBack || isGone) : [];
  const missing = lost.filter(({ isBack }) => !isBack);
  const isSuspect = line?.state === 'suspect';
  const held = affected.filter(({ state, override }) => (state === 'suspect' ? isSuspect : line?.drained && override?.since === line.drained.since));
  const appsOf = (instances) => [...new Set(instances.map(({ app }) => app))];
  const extent = (instances) => `${plural(instances.length, 'instance')} of ${plural(appsOf(instances).length, 'app')}`;
  const down = appsOf([...missing, ...held]).filter((app) => downApps.has(app));
  // A drained host is expected to go away.
  const isLost = missing.length > 0 && Date.now() - lostAt < (down.length > 0 ? EMPTIED_FOR : line?.drained ? 0 : RECENT);
  const isDrained = line?.drained && down.length > 0 && (isLost || held.length > 0);
  const times = lost.reduce((most, each) => Math.max(most, each.times), 0);
  const problems = [
    isLost && `lost: ${extent(missing)} expired`,
    isSuspect && `suspect: no heartbeats${held.length > 0 ? ` for ${extent(held)}` : ''}`,
    isDrained && `drained${held.length > 0 && !isSuspect ? ` with ${extent(held)}` : ''}`,
    times >= UNSTABLE_MIN && `expired ${number(times)} times: it stalls, or its TTL is too short`,
    line?.is_ambiguous && 'several machines use this name',
  ];
  return {
    problem: problems.filter(Boolean).join('; '),
    severity: [true, isLost, isSuspect, down.length > 0].lastIndexOf(true) + 1,
    since: isLost ? new Date(lostAt).toISOString() : isDrained ? line.drained.since : null,
    down,
    explained: [...lost, ...held],
  };
}
