// Dependencies between apps: a graph of all apps, or a graph of one app's dependants with a list of its subscribers.

import { getLocal, path } from '../api.js';
import { card, el, empty, escaped, fillIfChanged, link, name, number, plural, route, svg } from '../dom.js';
import { every, throttled } from '../live.js';
import { readApps, total } from '../problems.js';
import { sortedTable } from '../table.js';

/** Milliseconds between two polls. Subscribers are not stored in the Raft log, so watches do not report them. */
const REFRESH_EVERY = 3_000;

/** Maximum number of apps drawn in the graph. */
const DRAWN_MAX = 60;

/** Maximum number of characters of an app's name in the graph. */
const LABEL_MAX = 22;

/** Maximum number of subscribers in the table. */
const SHOWN_MAX = 1_000;

const BOX_WIDTH = 204;
const BOX_HEIGHT = 44;
const COLUMN_WIDTH = 264;
const ROW_HEIGHT = 66;

export function title(parts) {
  return ['Dependencies', ...parts];
}

const orDash = (text) => (text === null ? el('span', { class: 'quiet' }, '–') : name(text));

const COLUMNS = [
  { head: 'App', kind: 'wide', sort: (it) => it.app ?? '', cell: (it) => (it.app === null ? orDash(null) : link(route('subscribers', it.app), name(it.app))) },
  { head: 'Name', kind: 'object', sort: (it) => it.id ?? '', cell: (it) => orDash(it.id) },
  { head: 'Address', sort: (it) => it.address ?? '', cell: (it) => orDash(it.address) },
  { head: 'Protocol', sort: (it) => it.protocol, cell: (it) => [it.protocol, it.stalled ? ', stalled' : null, it.connected ? null : el('span', { class: 'quiet' }, ', expected back')] },
  { head: 'Token', kind: 'minor wide-only', cell: (it) => orDash(it.token) },
  { head: 'Node', kind: 'number minor', sort: (it) => it.node, cell: (it) => it.node },
  { head: 'Data', quiet: true, sort: (it) => it.behind ?? Infinity, cell: (it) => [progress(it), it.detail ? el('div', { class: 'app-problem' }, escaped(it.detail)) : null] },
];

/** Shows how far a subscriber is behind the last change of the app's instances. */
function progress({ behind }) {
  if (behind === null) return el('span', { class: 'quiet' }, 'nothing yet');
  return behind === 0 ? 'current' : el('span', { class: 'app-problem' }, `${plural(behind, 'revision')} behind`);
}

/** Reads the graph of dependencies between apps. The result contains:
 *  - `edges`: the dependencies between different apps.
 *  - `unresponsive`: the cluster nodes that did not respond.
 *  - `apps`: a map from each app's name to `{ app, counts, subscribers, watchers }`. `subscribers` is the number of
 *    clients that watch the app, and `watchers` lists the other apps that these clients belong to. `counts` is missing
 *    if the app does not exist or the user is not permitted to read it. */
async function readGraph(signal) {
  const [{ dependencies, unresponsive_nodes: unresponsive }, allApps] = await Promise.all([getLocal('v1/dependencies', signal), readApps(signal)]);
  const counts = new Map(allApps.map((each) => [each.app, each.counts]));
  const edges = dependencies.filter(({ from, to }) => from !== null && to !== null && from !== to);
  const [subscribed, watched] = [dependencies, edges].map((all) => Map.groupBy(all, ({ to }) => to));
  const names = new Set([...subscribed.keys(), ...edges.map(({ from }) => from)].filter((app) => app !== null).sort());
  const subscribers = (app) => (subscribed.get(app) ?? []).reduce((sum, each) => sum + each.subscribers, 0);
  const describe = (app) => ({ app, counts: counts.get(app), subscribers: subscribers(app), watchers: (watched.get(app) ?? []).map(({ from }) => from) });
  return { edges, unresponsive, ofAll: subscribers(null), apps: new Map([...names].map((app) => [app, describe(app)])) };
}

/** Returns an app's health as a severity (`level`) and a description (`text`). */
function healthOf({ counts }) {
  if (!counts) return { level: 'none', text: 'unknown app' };
  const level = counts.up === 0 ? 'bad' : counts.suspect + counts.unhealthy > 0 ? 'warn' : 'good';
  return { level, text: `${number(counts.up)} of ${number(total(counts))} up` };
}

/** Returns the names of `app` and of all apps that depend on it directly or indirectly, in breadth-first order. */
function dependants(app, apps) {
  const found = new Set([app]);
  for (const each of found) apps.get(each)?.watchers.forEach((watcher) => found.add(watcher));
  return [...found];
}

/** Assigns each app a column and a row. An app is placed to the right of all apps that it watches, except where a
 *  dependency closes a cycle. */
function layOut(names, apps) {
  // Depth-first post-order: each app comes after the apps that watch it. `names[0]` is visited first, so that a cycle
  // cannot move it to the right.
  const order = [];
  const seen = new Set();
  const visit = (app) => {
    if (seen.has(app) || !names.includes(app)) return;
    seen.add(app);
    apps.get(app).watchers.forEach(visit);
    order.push(app);
  };
  names.forEach(visit);
  const columns = new Map();
  for (const app of order.reverse()) {
    const watched = [...columns].filter(([each]) => apps.get(each).watchers.includes(app));
    columns.set(app, Math.max(-1, ...watched.map(([, column]) => column)) + 1);
  }
  return new Map([...Map.groupBy(names, (app) => columns.get(app))].flatMap(([column, all]) => all.map((app, row) => [app, { column, row }])));
}

/** Draws the first `DRAWN_MAX` apps in `names`, with arrows for the dependencies between them. */
function graph(names, { edges, apps }, label) {
  const places = layOut(names.slice(0, DRAWN_MAX), apps);
  const at = (each) => [places.get(each).column * COLUMN_WIDTH + 1, places.get(each).row * ROW_HEIGHT + 1];
  const arrow = ({ from, to, subscribers }) => {
    const [[fromX, fromY], [toX, toY]] = [at(from), at(to)];
    const begin = fromY + BOX_HEIGHT / 2;
    const end = toY + BOX_HEIGHT / 2;
    const tip = toX + BOX_WIDTH + 1;
    const gap = COLUMN_WIDTH - BOX_WIDTH - 1;
    const curve = (x, y, lastY) => `C${x - gap / 2} ${y} ${x - gap / 3} ${lastY} ${x - gap + 8} ${lastY}h-8`;
    // An arrow that crosses other columns runs between two rows, offset so that it does not overlap arrows from
    // neighbouring columns.
    const lane = fromY + BOX_HEIGHT + 6 + (places.get(from).column % 3) * 5;
    const passing = fromX > toX ? `M${fromX} ${begin}${curve(fromX, begin, lane)}H${tip + gap}${curve(tip + gap, lane, end)}` : `M${fromX + BOX_WIDTH / 2} ${fromY + BOX_HEIGHT}V${lane}H${tip + 14}V${end}H${tip}`;
    return svg('g', null,
      svg('path', { d: `${fromX - toX === COLUMN_WIDTH ? `M${fromX} ${begin}${curve(fromX, begin, end)}` : passing}m6 -4l-6 4l6 4` }),
      svg('title', null, `${escaped(from)} watches ${escaped(to)} with ${plural(subscribers, 'subscriber')}`));
  };
  const box = (each) => {
    const [x, y] = at(each);
    const letters = [...escaped(each)];
    const app = apps.get(each);
    const { level, text } = healthOf(app);
    return svg('a', { href: route('subscribers', each), class: level },
      svg('title', null, escaped(each)),
      svg('rect', { x, y, width: BOX_WIDTH, height: BOX_HEIGHT, rx: 6 }),
      svg('text', { x: x + 8, y: y + 18, class: 'label' }, letters.length > LABEL_MAX ? `${letters.slice(0, LABEL_MAX - 1).join('')}…` : letters.join('')),
      svg('text', { x: x + 8, y: y + 35 }, text, app.subscribers > 0 && ` · ${plural(app.subscribers, 'subscriber')}`));
  };
  const corners = [...places.keys()].map(at);
  const [width, height] = [BOX_WIDTH + 16, ROW_HEIGHT].map((size, axis) => Math.max(...corners.map((corner) => corner[axis])) + size + 1);
  return [
    el('div', { class: 'dependencies' }, svg('svg', { viewBox: `0 0 ${width} ${height}`, vars: { '--width': `${width}px` }, 'aria-label': label },
      edges.filter(({ from, to }) => places.has(from) && places.has(to)).map(arrow), [...places.keys()].map(box))),
    el('p', { class: 'quiet' }, 'An arrow points to the app that is watched.', names.length > DRAWN_MAX && ` ${number(names.length - DRAWN_MAX)} more apps are not drawn.`),
  ];
}

const NO_EDGES = 'No subscriber says which app it belongs to.';

function unresponsiveText(nodes) {
  return nodes.map((node) => `Node ${node} did not respond or has just started, so subscribers may be missing.`).join(' ');
}

const APP_COLUMNS = [
  { head: 'App', kind: 'wide', sort: (it) => it.app, cell: (it) => link(route('subscribers', it.app), name(it.app)) },
  { head: 'Instances', sort: (it) => it.counts?.up ?? -1, cell: (it) => el('span', { class: `health health-${healthOf(it).level}` }, healthOf(it).text) },
  { head: 'Subscribers', kind: 'number', sort: (it) => it.subscribers, cell: (it) => number(it.subscribers) },
  { head: 'Apps that watch it', kind: 'number', sort: (it) => it.watchers.length, cell: (it) => number(it.watchers.length) },
];

export function open(context) {
  return context.parts.length > 0 ? openApp(context) : openAll(context);
}

async function openAll({ root, signal }) {
  const picture = el('div');
  const notes = el('p', { class: 'quiet', role: 'status' });
  const table = sortedTable({ caption: 'Watched apps', columns: APP_COLUMNS, key: (it) => it.app, emptyText: 'No subscriber watches a specific app.' });
  const read = async () => {
    const whole = await readGraph(signal);
    const { edges, apps, ofAll, unresponsive } = whole;
    const watched = [...apps.values()].filter((it) => it.subscribers > 0).sort((one, other) => other.subscribers - one.subscribers);
    const names = [...new Set(watched.filter((it) => it.watchers.length > 0).flatMap((it) => [it.app, ...it.watchers]))];
    table.show(watched);
    fillIfChanged(picture, [edges, [...apps]], () => (names.length > 0 ? graph(names, whole, 'Apps that depend on others') : empty(NO_EDGES)));
    notes.textContent = [ofAll > 0 ? `In addition, ${plural(ofAll, 'subscriber watches', 'subscribers watch')} all apps.` : '', unresponsiveText(unresponsive)].join(' ');
  };
  await read();
  root.replaceChildren(card('Dependencies between apps', null, picture, notes), table.node);
  every(REFRESH_EVERY, throttled(read, REFRESH_EVERY / 2, signal), signal);
}

async function openApp({ parts: [app], root, signal }) {
  const picture = el('div');
  const notes = el('p', { class: 'quiet', role: 'status' });
  const table = sortedTable({ caption: `Subscribers of ${app}`, columns: COLUMNS, key: (it) => it.key, emptyText: 'This app has no subscribers.' });
  const read = async () => {
    const [list, whole] = await Promise.all([getLocal(path`v1/apps/${app}/subscribers`, signal), readGraph(signal)]);
    const shown = list.subscribers.slice(0, SHOWN_MAX);
    const others = list.subscribers.length - shown.length + list.omitted;
    const names = dependants(app, whole.apps);
    table.show(shown.map((it, index) => ({ ...it, key: `${it.token} ${it.id ?? index}` })), false);
    fillIfChanged(picture, [whole.edges, [...whole.apps]], () => (names.length > 1 ? graph(names, whole, `Apps that depend on ${escaped(app)}`) : empty(NO_EDGES)));
    notes.textContent = [others > 0 ? `${number(others)} more subscribers are not shown.` : '', unresponsiveText(list.unresponsive_nodes)].join(' ');
  };
  await read();
  root.replaceChildren(card('Apps that depend on it', link(route('apps', app), 'Instances'), picture, notes), table.node);
  every(REFRESH_EVERY, throttled(read, REFRESH_EVERY / 2, signal), signal);
}
