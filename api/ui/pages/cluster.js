// The dashboard's cluster page: nodes, alarms, self-preservation and tokens.

import { get, getLocal, may } from '../api.js';
import { alarms, cluster, compareStates, health, lastBackup, leader, onCluster, role, roleMark, unreachableNodes, voters, whyNeeded } from '../cluster.js';
import { EVICTIONS, changeButton, changeVoters, clearEvictionOverride, downloadBackup, nodeMenu, onlyWith, overrideEvictions, upgradeCluster } from '../dialogs.js';
import { ago, card, el, empty, escaped, fillIfChanged, name, number, plural, showRevision, stat, time } from '../dom.js';
import { every, throttled } from '../live.js';
import { rowTable } from '../table.js';
import { createButton, tokenTable } from '../tokens.js';

export function title() {
  return ['Cluster'];
}

const COLUMNS = [
  { head: 'Node', cell: (node) => [el('b', null, node.id), node.id === cluster.self ? el('span', { class: 'quiet' }, ' this node') : null] },
  { head: 'Role', cell: (node) => roleMark(node) },
  { head: 'API', cell: (node) => name(node.api) },
  { head: 'Peer', kind: 'wide-only', cell: (node) => name(node.peer) },
  { head: 'Applied', kind: 'number wider-only', quiet: true, cell: (node) => showRevision(node.applied) },
  { head: 'Lag', kind: 'number', quiet: true, cell: (node) => number(node.lag) },
  { head: 'State hash', kind: 'wide-only', quiet: true, cell: (node) => (node.state_hash ? el('code', { title: `at revision ${node.state_hash_at}` }, node.state_hash) : '–') },
  { head: 'Version', cell: (node) => name(node.version ?? '–') },
  { head: 'May stop', kind: 'status headed', cell: (node) => (node.may_stop ? 'yes' : [el('b', null, 'no'), `: ${whyNeeded(node)}`]) },
  { head: 'Actions', kind: 'last', quiet: true, cell: nodeMenu },
];

export async function open({ root, signal }) {
  const clusterBox = el('div');
  const votersBox = el('span', { id: 'voters' });
  const nodeBox = el('div');
  const alarmsBox = el('div');
  const selfPreservationBox = el('div');
  const table = rowTable({ caption: 'Nodes', columns: COLUMNS, key: (node) => node.id, emptyText: 'No nodes known.' });
  const readNode = async () => {
    const node = await getLocal('v1/node', signal);
    fillIfChanged(nodeBox, [node, leader()], () => nodeStats(node));
  };
  const readSelfPreservation = async () => {
    const response = await get('v1/cluster/evictions', null, signal);
    fillIfChanged(selfPreservationBox, response, () => showSelfPreservation(response, refresh));
  };
  const readTokens = async () => tokens.show((await get('v1/tokens', null, signal)).tokens);
  const read = () => Promise.all([readNode(), may('read') && readSelfPreservation(), may('admin') && readTokens()]);
  const refresh = throttled(read, 1_000, signal);
  const tokens = tokenTable(refresh);
  root.replaceChildren(
    card('Cluster', null, clusterBox),
    card('Nodes', votersBox, table.node),
    card('Alarms', null, alarmsBox),
    card('Self-preservation', null, may('read') ? selfPreservationBox : empty(`Shown ${onlyWith('read')}.`)),
    card('Tokens', null, may('admin') ? [tokens.node, createButton(refresh)] : empty(`Shown ${onlyWith('admin')}.`)),
    card('This node', null, nodeBox));
  onCluster(() => {
    const { status } = cluster;
    table.show(status.nodes);
    const votes = [voters(status).length, status.nodes.length, status.voters];
    fillIfChanged(votersBox, votes, () => showVoters(...votes));
    fillIfChanged(clusterBox, [status.cluster_id, leader(), status.term, status.cluster_version, status.can_upgrade, health(), compareStates(), status.heartbeats_per_second, lastBackup(), unreachableNodes()], () => showCluster(status));
    const active = alarms();
    fillIfChanged(alarmsBox, active, () => (active.length > 0 ? el('ul', { class: 'lines' }, active.map(showAlarm)) : empty('No alarms.')));
  }, signal);
  every(3_000, refresh, signal);
  // Await these reads last, so that the nodes are already visible: without a leader, the reads take seconds. Errors are
  // ignored, because the timer above retries soon.
  await read().catch(() => {});
}

function showCluster(status) {
  const { text, level, reason } = health();
  const states = compareStates();
  return [
    el('p', null, el('span', { class: `health health-${level}` }, text), ' ', el('span', { class: 'quiet' }, escaped(reason))),
    el('dl', { class: 'stats' },
      stat('Leader', leader() ? `node ${leader()}` : 'none'),
      stat('Term', number(status.term)),
      stat('State hashes', states ? (states.equal ? 'equal' : 'different') : 'not compared yet', states ? [`${states.nodes} nodes at revision `, showRevision(states.revision)] : null),
      stat('Heartbeats', number(status.heartbeats_per_second), 'per second'),
      showBackup(),
      stat('Cluster version', status.cluster_version, status.can_upgrade ? changeButton(['admin'], 'Upgrade', upgradeCluster) : null),
      stat('Cluster id', el('code', null, escaped(status.cluster_id ?? '–')))),
  ];
}

/** Shows the last backup. Only the node that served a backup knows about it. */
function showBackup() {
  const backup = lastBackup();
  const silent = unreachableNodes().map((id) => `node ${id}`).join(' or ');
  const [value, note] = backup
    ? [ago(backup.last_backup), `by node ${backup.id}${silent && `, unless ${silent} served a later one`}`]
    : silent ? ['unknown', `${silent} may have served one`] : ['none', 'since the nodes started'];
  return stat('Last backup', value, [`${note} `, changeButton(['admin'], 'Download', downloadBackup, { 'aria-label': 'Download a backup' })]);
}

function showVoters(count, all, wanted) {
  return [
    `${count} of ${plural(all, 'node')} ${count === 1 ? 'votes' : 'vote'}`,
    count === wanted ? ' ' : `, ${wanted} as soon as enough nodes have caught up `,
    changeButton(['admin'], 'Change', () => changeVoters(wanted), { 'aria-label': 'Change the number of voters' }),
  ];
}

function showAlarm({ code, since, detail }) {
  return el('li', null, el('b', null, escaped(code)), since ? [' since ', time(since)] : null, ': ', name(detail, { class: 'sentence' }));
}

function nodeStats(node) {
  return el('dl', { class: 'stats' },
    stat('Node', node.id),
    stat('Role', role(node).text),
    stat('Memory', `${number(Math.round(node.memory_bytes / 1e6))} MB`),
    stat('CPU time', `${node.cpu_seconds.toFixed(1)} s`),
    stat('Applied', showRevision(node.applied)),
    stat('Version', node.version),
    node.loading ? stat('Loading', escaped(node.loading)) : null);
}

function showSelfPreservation({ scopes, overrides, settings, suspect }, onChange) {
  const open = (dialog) => async () => { if (await dialog()) onChange(); };
  const scopeItem = (scope) => el('li', null,
    el('b', null, 'Active'), ' for ', scopeText(scope), ' since ', time(scope.since),
    `: ${number(scope.missing)} of ${plural(scope.of, 'instance')} expired; ${number(scope.evictions_per_minute)} evictions per minute. `,
    scope.app ? changeButton(['operate', scope.app], 'Override', open(() => overrideEvictions(scope.app)), { 'aria-label': `Override for app ${escaped(scope.app)}` }) : null);
  const overrideItem = (override) => el('li', null,
    'Override ', el('b', null, EVICTIONS[override.mode]), ' for ', scopeText(override),
    override.reason ? [': ', name(override.reason, { class: 'sentence' })] : null,
    ', since ', time(override.since), override.expires ? [', until ', time(override.expires)] : null, ' ',
    changeButton(['operate', override.app], 'Remove override', open(() => clearEvictionOverride(override)), { 'aria-label': `Remove the override for ${override.app ? `app ${escaped(override.app)}` : 'all apps'}` }));
  return [
    scopes.length > 0
      ? el('ul', { class: 'lines' }, scopes.map(scopeItem))
      : el('p', null, `Not active. ${plural(suspect, 'instance is', 'instances are')} suspect.`),
    overrides.length > 0 ? el('ul', { class: 'lines' }, overrides.map(overrideItem)) : null,
    el('p', { class: 'quiet' },
      `Self-preservation starts if, within ${settings.window}, more than ${settings.app_threshold_percent} % of an app's instances (on more than ${number(settings.min_sessions)} sessions) or ${settings.threshold_percent} % of all instances (on more than ${number(settings.min_sessions_of_all)}) expire. They are then evicted over ${settings.evict_within}, otherwise at up to ${number(settings.eviction_rate)} per second.`),
    overrides.some((override) => override.scope === 'all') ? null : changeButton(['operate'], 'Override for all apps', open(() => overrideEvictions(null))),
  ];
}

function scopeText({ scope, app, node }) {
  if (app) return ['app ', name(app)];
  return node ? `instances served by node ${escaped(node)}` : 'all apps';
}
