// The cluster's status and health, for the header, the overview and the cluster page. `GET /v1/cluster` is polled.

import { caller, connection, getLocal, setLeaderExists } from './api.js';
import { STATES, clock, el, escaped, plural } from './dom.js';
import { sleep } from './live.js';

/** Milliseconds between two polls. */
const POLL_EVERY = 2_000;

/** How often to check for a new token, in milliseconds. Applies while polling is paused by an authentication error. */
const RECHECK_EVERY = 200;

/** Timeout of a status request in milliseconds. A node waits at most half a second for its peers before it responds,
 *  so a request times out only if the node is hung. */
const POLL_TIMEOUT = 3_000;

/** Milliseconds that a poll may be pending before the page reports that the node is not responding. */
const SLOW = 1_000;

/** The page remembers the state hashes that the nodes report, for at most this many revisions. */
const HASHES_MAX = 200;

/** Interval in milliseconds at which the load samples are refetched from the node. They are refetched earlier if the
 *  newest sample is more than `GAP_MAX` milliseconds old. */
const SAMPLES_FOR = 10 * 60_000;
const GAP_MAX = 10_000;

/** The newest status of the cluster, and the history of its load. */
export const cluster = {
  status: null,
  /** The id of the node that serves the page. */
  self: null,
  /** The start time of the poll in flight; null between polls. */
  polledAt: null,
  /** Samples of the cluster's load over the last 24 hours, oldest first. Each is `{ at, up, instances, heartbeats }`.
   *  The list is fetched from the node, and each later poll appends one sample. */
  samples: [],
  listeners: new Set(),
};

/** State hashes by revision: `revision -> Map(node -> hash)`. Nodes rarely report the same revision in one poll, so
 *  hashes from earlier polls are compared too. */
const hashes = new Map();

export async function pollStatus(signal) {
  while (!signal.aborted) {
    if (!document.hidden && !caller.isRejected) {
      cluster.polledAt = Date.now();
      try {
        const status = await getLocal('v1/cluster', signal, POLL_TIMEOUT);
        cluster.polledAt = null;
        setLeaderExists(status.leader !== null && hasMajority(status));
        if (!cluster.self) cluster.self = (await getLocal('v1/node', signal, POLL_TIMEOUT)).id;
        await readSamplesIfDue(signal);
        update(status);
      } catch {
        // The banner reports the error. Forget the node's id, so that the next poll reads it again: another node may
        // be serving this address by then.
        cluster.polledAt = null;
        cluster.self = null;
      }
    }
    await sleep(caller.isRejected ? RECHECK_EVERY : POLL_EVERY, signal);
  }
}

let samplesReadAt = 0;

/** Fetches the node's samples of the cluster's load: when the page opens, after polling was interrupted, and every ten
 *  minutes. They replace the samples in memory, which would otherwise grow without limit. */
async function readSamplesIfDue(signal) {
  const now = Date.now();
  if (now - samplesReadAt < SAMPLES_FOR && now - cluster.samples.at(-1).at < GAP_MAX) return;
  const { samples } = await getLocal('v1/cluster/samples', signal, POLL_TIMEOUT);
  // The newest sample is only a few seconds old, so shift all times to put it at the browser's current time. This
  // compensates for clock skew between the node and the browser.
  const ahead = samples.length > 0 ? Date.parse(samples.at(-1).time) - now : 0;
  cluster.samples = samples.map(({ time, up, instances, heartbeats_per_second: heartbeats }) => ({ at: Date.parse(time) - ahead, up, instances, heartbeats }));
  samplesReadAt = now;
}

/** Returns the number of seconds since the node last responded, or null if the node is responding normally. */
export function secondsWithoutResponse() {
  const { unreachableSince, lastResponseAt } = connection;
  const { polledAt } = cluster;
  const isSlow = polledAt !== null && Date.now() - polledAt > SLOW && !(lastResponseAt > polledAt);
  if (!unreachableSince && !isSlow) return null;
  return Math.round((Date.now() - (lastResponseAt ?? unreachableSince ?? polledAt)) / 1_000);
}

/** Returns the nodes that vote. The others are standbys, which do not count towards a majority. */
export function voters({ nodes }) {
  return nodes.filter((node) => node.votes);
}

function isReachable({ role }) {
  return role !== null;
}

function hasMajority(status) {
  return 2 * voters(status).filter(isReachable).length > voters(status).length;
}

function update(status) {
  // A partitioned node may keep reporting a leader, even itself, for a while. Show no leader unless the node reaches a
  // majority.
  cluster.status = hasMajority(status) ? status : { ...status, leader: null };
  const { counts, heartbeats_per_second: heartbeats } = status;
  cluster.samples.push({ at: Date.now(), up: counts.up, instances: STATES.reduce((sum, each) => sum + counts[each], 0), heartbeats });
  for (const node of status.nodes) {
    if (node.state_hash_at === null) continue;
    const byNode = hashes.get(node.state_hash_at) ?? new Map();
    byNode.set(node.id, node.state_hash);
    hashes.delete(node.state_hash_at);
    hashes.set(node.state_hash_at, byNode);
  }
  while (hashes.size > HASHES_MAX) hashes.delete(hashes.keys().next().value);
  cluster.listeners.forEach((listener) => listener());
}

/** The cluster's health as of the last call of `refreshHealth`, serialized as JSON. */
let lastHealth = '';

/** Recomputes the cluster's health, and calls the listeners if it has changed. A timeout or a rejected read can change
 *  the health even though no new status has arrived. */
export function refreshHealth() {
  const current = JSON.stringify(health());
  if (current === lastHealth || !cluster.status) return;
  lastHealth = current;
  cluster.listeners.forEach((listener) => listener());
}

connection.listeners.add(refreshHealth);

/** Calls `listener` after each change of status or health until `signal` aborts. Also calls it immediately if a status
 *  is already known. */
export function onCluster(listener, signal) {
  cluster.listeners.add(listener);
  signal.addEventListener('abort', () => cluster.listeners.delete(listener), { once: true });
  if (cluster.status) listener();
}

/** Compares the nodes' state hashes. Returns a revision at which the hashes differ, if there is one. Otherwise returns
 *  the revision at which the most nodes agree, preferring the newest. Returns null if no two nodes have reported a
 *  hash for the same revision. */
export function compareStates() {
  let best = null;
  for (const [revision, byNode] of hashes) {
    if (byNode.size < 2) continue;
    if (new Set(byNode.values()).size > 1) return { equal: false, revision, nodes: byNode.size };
    if (!best || byNode.size > best.nodes || (byNode.size === best.nodes && revision > best.revision)) {
      best = { equal: true, revision, nodes: byNode.size };
    }
  }
  return best;
}

/** Returns the leader's id. Returns null if the cluster status has no leader, or if the node has just rejected a read
 *  because there is no leader. */
export function leader() {
  return connection.noLeader ? null : cluster.status?.leader ?? null;
}

/** Returns the node that served the most recent backup. The node's `last_backup` field has the time. Returns null if no
 *  node has served a backup since it started. */
export function lastBackup() {
  const { nodes } = cluster.status;
  return nodes.filter((node) => node.last_backup).sort((one, other) => (one.last_backup < other.last_backup ? 1 : -1))[0] ?? null;
}

/** Returns the role of a node as `text` to display, and as the `kind` that selects its CSS class. */
export function role(node) {
  if (node.role === null) return { text: 'unreachable', kind: 'none' };
  if (node.role === 'leader' && !leader()) return { text: 'former leader', kind: 'none' };
  return node.drained ? { text: `${node.role}, drained`, kind: 'drained' } : { text: node.role, kind: node.role };
}

export function roleMark(node) {
  const { text, kind } = role(node);
  return el('span', { class: `role role-${kind}` }, escaped(text));
}

/** Explains why a node must not stop: without it, the cluster would have no majority. */
export function whyNeeded(node) {
  const missing = voters(cluster.status).filter((other) => other.id !== node.id && (other.drained || !isReachable(other)));
  return missing.length > 0
    ? missing.map((other) => `node ${other.id} is ${other.drained ? 'drained' : 'unreachable'}`).join(', ')
    : 'needed for a majority';
}

export function unreachableNodes() {
  return cluster.status.nodes.filter((node) => !isReachable(node)).map((node) => node.id);
}

function unreachableText(nodes) {
  return `${nodes.length === 1 ? 'node' : 'nodes'} ${nodes.join(', ')} unreachable`;
}

/** Returns a message that explains the consequences of having no leader, and the cause as far as this node knows. */
export function noLeaderText() {
  const unreachable = unreachableNodes();
  const all = voters(cluster.status);
  const reachable = all.filter(isReachable).length;
  const cause = hasMajority(cluster.status)
    ? `${unreachable.length > 0 ? `${unreachableText(unreachable)}; ` : ''}no leader has been elected yet`
    : `${unreachableText(unreachable)}; ${reachable} of ${plural(all.length, 'voter')} ${reachable === 1 ? 'is' : 'are'} not a majority. Start ${Math.floor(all.length / 2) + 1 - reachable} of them`;
  // The alarm began when the node lost its leader, or when it was started without one.
  const since = cluster.status.alarms.find(({ code }) => NO_LEADER.includes(code))?.since;
  const data = since ? `the data shown is from ${clock(since)} or earlier` : 'the data shown may be outdated';
  return `writes fail, and ${data}. Cause: ${cause}`;
}

/** Returns advice on restarting an unreachable node, for use in the alarm about that node. `--replace-disk` needs a
 *  quorum, so the advice mentions that option only if the cluster has one. Without a quorum, the `no-quorum` alarm
 *  explains what to do about lost disks. */
function restartAdvice() {
  return `If it has stopped, restart it${hasMajority(cluster.status) ? ', with --replace-disk if its disk was lost' : ' with its existing data'}`;
}

/** Returns the alarms that the cluster reports, plus an alarm for each unreachable node. If there is no leader and the
 *  cluster does not report that itself, a `no-leader` alarm is added at the front. */
export function alarms() {
  const { alarms: reported, nodes } = cluster.status;
  const lost = nodes.filter((node) => !isReachable(node)).map(({ id, api }) => ({ code: 'unreachable', since: null, detail: `node ${id} at ${api} does not respond. ${restartAdvice()}` }));
  const isKnown = leader() || reported.some(({ code }) => NO_LEADER.includes(code));
  return [...(isKnown ? [] : [{ code: 'no-leader', since: null, detail: noLeaderText() }]), ...reported, ...lost];
}

/** Codes of the alarms about a missing leader. The banner shows these alarms. */
export const NO_LEADER = ['no-leader', 'no-quorum'];

/** Maps the code of each outage alarm to the text that is shown as the cluster's health. An outage means that writes
 *  are rejected or that some shards have no worker. */
const OUTAGES = { 'read-only': 'Read-only', 'no-workers': 'No workers' };

/** Returns the cluster's health as a short `text`, a severity (`level`) and a `reason`. */
export function health() {
  const { status } = cluster;
  if (connection.unreachableSince) return { text: 'Unreachable', level: 'bad', reason: 'this node does not respond' };
  if (caller.isRejected) return { text: 'Unknown', level: 'none', reason: 'this page has no valid token' };
  if (!status) return { text: 'Unknown', level: 'none', reason: 'no response yet' };
  if (secondsWithoutResponse() !== null) return { text: 'No response', level: 'warn', reason: 'this node has not responded for over a second' };
  if (!leader()) return { text: 'No leader', level: 'bad', reason: noLeaderText() };
  const states = compareStates();
  if (states && !states.equal) {
    return { text: 'Diverged', level: 'bad', reason: `state hashes differ at revision ${states.revision}` };
  }
  const outage = status.alarms.find((alarm) => alarm.code in OUTAGES);
  if (outage) return { text: OUTAGES[outage.code], level: 'bad', reason: outage.detail };
  const unreachable = unreachableNodes();
  if (unreachable.length > 0) return { text: 'Degraded', level: 'warn', reason: unreachableText(unreachable) };
  if (status.self_preservation?.scopes.length > 0) {
    return { text: 'Self-preservation', level: 'warn', reason: 'many instances expired at once; evictions are slowed down' };
  }
  if (status.alarms.length > 0) return { text: 'Degraded', level: 'warn', reason: status.alarms[0].detail };
  return { text: 'Healthy', level: 'good', reason: 'all nodes reachable, no alarms' };
}
