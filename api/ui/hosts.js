// Finds hosts with problems, and the troubles of apps that these explain. A lost host with 200 services is one problem.

import { get } from './api.js';
import { number, plural } from './dom.js';
import { RECENT, UNSTABLE_MIN, hostInId } from './problems.js';

/** Maximum number of hosts in one answer. */
const HOSTS_MAX = 10_000;

/** Maximum number of suspect and draining instances that are traced to their hosts. */
const TRACED_MAX = 10_000;

/** Instances that expire within this many milliseconds are lost together. Each agent of a host has its own TTL. */
const TOGETHER = 60_000;

/** Milliseconds for which a lost host counts as a problem if it has left an app without any instance. */
const EMPTIED_FOR = 24 * 3_600_000;

/** Reads all hosts. */
export async function readHosts(signal) {
  let hosts = [];
  let cursor = null;
  do {
    const answer = await get('v1/hosts', { limit: HOSTS_MAX, cursor }, signal);
    hosts = hosts.concat(answer.hosts);
    cursor = answer.next_cursor;
  } while (cursor);
  return hosts;
}

/** Returns the milliseconds for which a page keeps a list of hosts: one for each, so that a long list is read rarely. */
export function keptFor(hosts) {
  return hosts.length;
}

/** Returns the host of an instance; null if no agent has registered it. */
export function hostOf({ id, hostname }) {
  return hostname && id.endsWith(`@${hostname}`) ? hostname : null;
}

/** Reads the instances that a suspect or drained host may have put into their state. */
async function readAffected(hosts, apps, signal) {
  const states = [
    hosts.some(({ state, counts }) => state === 'suspect' && counts.suspect > 0) && 'suspect',
    hosts.some(({ drained }) => drained) && apps.some(({ counts }) => counts.up === 0 && counts.draining > 0) && 'draining',
  ].filter(Boolean);
  let instances = [];
  let cursor;
  while (states.length > 0 && cursor !== null && instances.length < TRACED_MAX) {
    const answer = await get('v1/instances', { filter: `state in (${states})`, limit: TRACED_MAX - instances.length, cursor }, signal);
    instances = instances.concat(answer.instances);
    cursor = answer.next_cursor ?? null;
  }
  return instances;
}

/** Tracks the hosts. No event is about a host, so their list is polled, and a loss is known from its instances. */
export class HostTroubles {
  hosts = [];
  affected = [];
  readAt = 0;

  /** Has the hosts read again at once if one of these events may come from a change of a host. */
  add(events) {
    const isNews = ({ id, reason, value }) => hostInId(id) && (['expired', 'operator'].includes(reason) || value?.state === 'suspect');
    if (events.some(isNews)) this.readAt = 0;
  }

  async read(apps, signal) {
    if (Date.now() - this.readAt >= keptFor(this.hosts)) {
      this.readAt = Date.now();
      this.hosts = await readHosts(signal);
    }
    this.affected = await readAffected(this.hosts, apps, signal);
  }

  /** Returns `problems`, the worst first, each with `host`, `problem` (a text), `severity` as for apps, `since`, and
   *  `down`, the names of its apps in which no instance is up. Also returns `explained`, the instances whose trouble is
   *  that of their host: `app -> [{ id, state }]`, where an expired one has no state. */
  assess(apps, changes) {
    const lines = new Map(this.hosts.map((line) => [line.host, line]));
    const down = new Set(apps.filter(({ counts }) => counts.up === 0).map(({ app }) => app));
    const expired = Map.groupBy(apps.flatMap((app) => changes.expiries(app)), ({ id }) => hostInId(id));
    const affected = Map.groupBy(this.affected, hostOf);
    const noted = this.hosts.filter((line) => line.is_ambiguous || line.state === 'suspect').map(({ host }) => host);
    const hosts = [...new Set([...noted, ...expired.keys(), ...affected.keys()])].filter(Boolean);
    const all = hosts.map((host) => ({ host, ...assessHost(lines.get(host), expired.get(host) ?? [], affected.get(host) ?? [], down) }));
    return {
      problems: all.filter(({ problem }) => problem).sort((one, other) => other.severity - one.severity || other.down.length - one.down.length || (one.host < other.host ? -1 : 1)),
      explained: Map.groupBy(all.flatMap(({ explained }) => explained), ({ app }) => app),
    };
  }
}

/** `line` is the host in the list of hosts, if it is there. */
function assessHost(line, expired, affected, downApps) {
  const lostAt = expired.reduce((last, { at }) => Math.max(last, at), 0);
  const together = expired.filter(({ at }) => lostAt - at < TOGETHER);
  const isGone = (!line || line.state === 'absent') && !together.some(({ isBack }) => isBack);
  // A single instance is one problem as it is, and any client may have `@` in its id. What has not returned with its
  // host is a problem of its app.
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
