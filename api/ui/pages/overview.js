// The overview page: the state of the whole cluster, with problems first and statistics after them.

import { get, may, revisionOf } from '../api.js';
import { sparkline } from '../chart.js';
import { NO_LEADER, alarms, cluster, health, leader, onCluster, roleMark } from '../cluster.js';
import { onlyWith } from '../dialogs.js';
import { STATES, button, card, duration, el, empty, escaped, fillIfChanged, link, name, number, plural, route, stat, stateCounts, time } from '../dom.js';
import { EVENT_COLUMNS, eventKey, merge } from '../events.js';
import { HostProblems } from '../hosts.js';
import { every, throttled, watch } from '../live.js';
import { rowTable } from '../table.js';
import { RecentChanges, bySeverity, readApps } from '../problems.js';
import { problemCell } from './apps.js';

/** Number of events shown. */
const EVENTS = 15;

/** Maximum number of apps shown. */
const APPS_MAX = 15;

/** Maximum number of hosts shown. */
const HOSTS_MAX = 5;

/** Maximum number of app names shown per host. */
const NAMED_MAX = 3;

/** The time spans of the charts in milliseconds, by button label. */
const SPANS = { '10 min': 10 * 60_000, '24 h': 24 * 3_600_000 };

/** Kinds of events shown. Shard and worker events are left out, because they are so frequent that they would crowd out
 *  the rest. */
const KINDS = ['instance', 'app', 'ring', 'lock', 'election', 'alarm', 'document'];

const APP_COLUMNS = [
  { head: 'App', kind: 'wide', cell: (app) => link(route('apps', app.app), name(app.app)) },
  { head: 'Problem', kind: 'wide', cell: problemCell },
  { head: 'Up', kind: 'number', cell: (app) => `${number(app.counts.up)} of ${number(app.all)}` },
  { head: 'Last change', cell: (app) => time(app.changedAt) },
];

const HOST_COLUMNS = [
  { head: 'Host', kind: 'wide', cell: ({ host }) => link(route('hosts', host), name(host)) },
  { head: 'Problem', kind: 'wide', cell: problemCell },
  { head: 'Apps with none up', kind: 'object headed', cell: ({ down }) => appLinks(down) },
  { head: 'Since', cell: ({ since }) => time(since) },
];

function appLinks(apps) {
  const links = apps.slice(0, NAMED_MAX).map((app, index) => [index > 0 && ', ', link(route('apps', app), name(app))]);
  return [links, apps.length > NAMED_MAX && ` and ${number(apps.length - NAMED_MAX)} more`];
}

const NODE_COLUMNS = [
  { head: 'Node', cell: (node) => [el('b', null, `Node ${node.id}`), node.id === cluster.self ? el('span', { class: 'quiet' }, ' this node') : null] },
  { head: 'Role', cell: roleMark },
  { head: 'Lag', quiet: true, cell: (node) => (node.role === null ? '–' : plural(node.lag, 'entry', 'entries')) },
  { head: 'Address', cell: (node) => name(node.api) },
  { head: 'Version', kind: 'minor', cell: (node) => name(node.version ?? '–') },
];

export function title() {
  return ['Overview'];
}

export async function open({ root, signal }) {
  const healthBox = el('div');
  const instances = el('div');
  const heartbeats = el('div');
  const alarmsBox = el('div');
  const shards = el('div');
  const appsNote = el('p', { class: 'quiet', role: 'status' });
  const appTable = rowTable({ caption: 'Apps with problems', columns: APP_COLUMNS, key: (app) => app.app, emptyText: '' });
  const hostsNote = el('p', { class: 'quiet', role: 'status' });
  const hostTable = rowTable({ caption: 'Hosts with problems', columns: HOST_COLUMNS, key: ({ host }) => host, emptyText: '' });
  const hostsCard = card('Hosts with problems', link(route('hosts'), 'All hosts'), hostTable.node, hostsNote);
  const nodes = rowTable({ caption: 'Nodes', columns: NODE_COLUMNS, key: (node) => node.id, emptyText: 'No nodes known.' });
  const table = rowTable({ caption: 'Last events', columns: EVENT_COLUMNS, key: eventKey, emptyText: 'No recent events.' });
  const changes = new RecentChanges();
  const hostProblems = new HostProblems();
  let events = [];
  let span = '10 min';
  const spans = Object.keys(SPANS).map((each) => button(each, () => { span = each; showCharts(); }, { 'aria-label': `Charts of the last ${each}` }));

  const showCharts = () => {
    const { status, samples } = cluster;
    spans.forEach((each) => each.setAttribute('aria-pressed', String(each.textContent === span)));
    fillIfChanged(instances, [span, samples.length, status.counts], () => [showCounts(status.counts), chart('up', 'Instances that are up', span)]);
    fillIfChanged(heartbeats, [span, samples.length], () => [
      el('p', { class: 'big' }, number(status.heartbeats_per_second), el('small', null, ' per second')),
      chart('heartbeats', 'Heartbeats per second', span)]);
  };
  const showHosts = (problems) => {
    const down = new Set(problems.flatMap((host) => host.down));
    hostTable.show(problems.slice(0, HOSTS_MAX));
    hostsCard.hidden = problems.length === 0;
    fillIfChanged(hostsNote, [problems.length, down.size], () => problems.length > HOSTS_MAX && [
      `The worst ${number(HOSTS_MAX)} of ${plural(problems.length, 'host')} with problems.`,
      down.size > 0 && ` They leave ${plural(down.size, 'app')} with no instance that is up.`]);
  };
  const showApps = (apps, explained) => {
    const unhealthy = apps.map((app) => changes.assess(app, explained.get(app.app))).filter((app) => app.severity > 0).sort(bySeverity);
    appTable.show(unhealthy.slice(0, APPS_MAX));
    appTable.node.hidden = unhealthy.length === 0;
    fillIfChanged(appsNote, [unhealthy.length, apps.length, explained.size > 0], () => {
      if (apps.length === 0) return ['No apps. An app is created with its first instance; ', el('code', null, 'roster demo'), ' registers some.'];
      if (unhealthy.length === 0 && explained.size > 0) return 'No app has a problem of its own.';
      if (unhealthy.length === 0) return `All ${plural(apps.length, 'app')} are well: no instance is suspect, and none expired in the last 10 minutes.`;
      return unhealthy.length > APPS_MAX ? `The worst ${number(APPS_MAX)} of ${plural(unhealthy.length, 'app')} with problems.` : null;
    });
  };
  const readEvents = async () => {
    const response = await get('v1/events', { kind: KINDS, limit: EVENTS }, signal);
    events = response.events;
    table.show(events);
    return revisionOf(response);
  };
  const readShards = async () => {
    const { shard_sets: sets } = await get('v1/shard-sets', null, signal);
    fillIfChanged(shards, sets, () => showShards(sets));
  };
  const readProblems = async () => {
    const apps = await readApps(signal);
    await Promise.all([changes.readLastEvents(apps, signal), hostProblems.read(apps, signal)]);
    const { problems, explained } = hostProblems.assess(apps, changes);
    showHosts(problems);
    showApps(apps, explained);
  };
  const readAll = async () => {
    const [from] = await Promise.all([readEvents(), readShards(), changes.read(signal)]);
    await readProblems();
    return from;
  };
  const mayRead = may('read');
  const from = mayRead && await readAll();
  const orGrant = (...content) => (mayRead ? content : empty(`Shown ${onlyWith('read')}.`));
  root.replaceChildren(
    alarmsBox,
    ...(mayRead ? [hostsCard] : []),
    card('Apps with problems', link(route('apps'), 'All apps'), orGrant(appTable.node, appsNote)),
    el('div', { class: 'grid' },
      card('Health', link(route('cluster'), 'Cluster'), healthBox),
      card('Instances', link(route('apps'), 'Apps'), instances),
      card('Heartbeats', spans, heartbeats),
      card('Shards', link(route('shards'), 'Shards'), orGrant(shards))),
    card('Nodes', link(route('cluster'), 'Cluster'), nodes.node),
    card('Last events', link(route('events'), 'All events'), orGrant(table.node)));
  onCluster(() => {
    const { status } = cluster;
    fillIfChanged(healthBox, [leader(), health()], showHealth);
    nodes.show(status.nodes);
    showCharts();
    fillIfChanged(alarmsBox, alarms(), showAlarms);
    alarmsBox.hidden = !alarmsBox.hasChildNodes();
  }, signal);
  if (!mayRead) return;
  const refresh = throttled(readProblems, 1_000, signal);
  every(3_000, throttled(readShards, 1_000, signal), signal);
  // An expired instance counts as a problem for ten minutes, so the list of apps also changes without events.
  every(10_000, refresh, signal);
  watch({ kind: KINDS }, from, {
    signal,
    onEvents: (newer) => {
      changes.add(newer);
      hostProblems.add(newer);
      events = merge(newer.slice(-EVENTS), events, EVENTS);
      table.show(events);
      refresh();
    },
    onCompacted: readAll,
  });
}

function showHealth() {
  const { text, level, reason } = health();
  return [
    el('p', { class: `big health-${level}` }, text),
    el('p', { class: 'quiet' }, name(reason, { class: 'sentence' })),
    el('dl', { class: 'stats' },
      stat('Leader', leader() ? `node ${leader()}` : 'none')),
  ];
}

function showCounts(counts) {
  const all = STATES.reduce((sum, each) => sum + counts[each], 0);
  return [
    el('p', { class: 'big' }, number(all)),
    el('div', { class: 'bar', role: 'img', 'aria-label': STATES.map((each) => `${number(counts[each])} ${each}`).join(', ') },
      STATES.filter((each) => counts[each] > 0).map((each) => el('span', { class: `fill-${each}`, vars: { '--part': counts[each] } }))),
    stateCounts(counts),
  ];
}

/** Draws a sparkline of one field of the cluster's load samples, captioned with its lowest and highest value. */
function chart(field, label, span) {
  const now = Date.now();
  const points = cluster.samples.map((sample) => ({ at: sample.at, value: sample[field] })).filter(({ at }) => at >= now - SPANS[span]);
  const values = points.map(({ value }) => value).filter((value) => value !== null);
  if (values.length === 0) return null;
  // A node forgets its samples when it restarts, so they may cover less time than the chart.
  const range = `${number(Math.min(...values))} to ${number(Math.max(...values))} in the last ${duration((now - points[0].at) / 1_000)}`;
  return [sparkline(points, `${label}: ${range}`), el('small', null, range)];
}

/** Shows the alarms. Skips alarms about a missing leader, because the banner already reports that problem. */
function showAlarms() {
  return alarms().filter(({ code }) => !NO_LEADER.includes(code)).map((alarm) =>
    el('p', { class: 'warning' }, el('b', null, escaped(alarm.code)), ': ', name(alarm.detail, { class: 'sentence' }), '. ', link(route('cluster'), 'Details')));
}

function showShards(sets) {
  if (sets.length === 0) return empty('No shard sets. ', el('code', null, 'roster shards create'), ' creates one.');
  const sum = (key) => sets.reduce((total, set) => total + set.counts[key], 0);
  return [
    el('p', { class: 'big' }, number(sum('shards')), el('small', null, ` in ${plural(sets.length, 'set')}`)),
    el('dl', { class: 'stats' },
      stat('Assigned', number(sum('assigned'))),
      stat('Moving', number(sum('pending'))),
      stat('Unassigned', number(sum('unassigned'))),
      sum('suspect') > 0 ? stat('Held by suspects', el('span', { class: 'count-suspect' }, number(sum('suspect')))) : null,
      stat('Workers', number(sum('available_workers')))),
  ];
}
