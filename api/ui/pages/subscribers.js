// Who depends on whom: a graph of all apps, or of those that follow one app with the list of its subscribers.

import { getLocal, path } from '../api.js';
import { card, el, empty, escaped, fillIfChanged, link, name, number, plural, route, svg } from '../dom.js';
import { every, throttled } from '../live.js';
import { readApps, total } from '../problems.js';
import { sortedTable } from '../table.js';

/** Milliseconds between two reads. Subscribers are not in the log, so no watch reports them. */
const REFRESH_EVERY = 3_000;

/** Limits of the graph: apps, and characters of a name. */
const [DRAWN_MAX, LABEL_MAX] = [60, 22];

/** Maximum number of subscribers in the table. */
const SHOWN_MAX = 1_000;

const [BOX_WIDTH, BOX_HEIGHT, COLUMN_WIDTH, ROW_HEIGHT] = [204, 44, 264, 66];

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

/** Reads the graph. Returns its `edges` between different apps, the nodes that did not answer, and `apps`:
 *  `name -> { app, counts, subscribers, followers }`. An app that does not exist, or that the caller may not read, has
 *  no `counts`. */
async function readGraph(signal) {
  const [{ dependencies, unresponsive_nodes: unanswered }, known] = await Promise.all([getLocal('v1/dependencies', signal), readApps(signal)]);
  const counts = new Map(known.map((each) => [each.app, each.counts]));
  const edges = dependencies.filter(({ from, to }) => from !== null && to !== null && from !== to);
  const [subscribed, followed] = [dependencies, edges].map((all) => Map.groupBy(all, ({ to }) => to));
  const names = new Set([...subscribed.keys(), ...edges.map(({ from }) => from)].filter((app) => app !== null).sort());
  const subscribers = (app) => (subscribed.get(app) ?? []).reduce((sum, each) => sum + each.subscribers, 0);
  const describe = (app) => ({ app, counts: counts.get(app), subscribers: subscribers(app), followers: (followed.get(app) ?? []).map(({ from }) => from) });
  return { edges, unanswered, ofAll: subscribers(null), apps: new Map([...names].map((app) => [app, describe(app)])) };
}

/** Returns the health of an app as a `level` and a `text`. */
function healthOf({ counts }) {
  if (!counts) return { level: 'none', text: 'unknown app' };
  const level = counts.up === 0 ? 'bad' : counts.suspect + counts.unhealthy > 0 ? 'warn' : 'good';
  return { level, text: `${number(counts.up)} of ${number(total(counts))} up` };
}

/** Returns the names of `app` and of all apps that depend on it, the nearest first. */
function dependants(app, apps) {
  const found = new Set([app]);
  for (const each of found) apps.get(each)?.followers.forEach((follower) => found.add(follower));
  return [...found];
}

/** Returns the positions of apps, each right of all that it follows, but for the arrows that close a cycle. */
function layOut(names, apps) {
  // Each app comes after its followers. With `names[0]` as the first to be visited, no cycle moves it to the right.
  const [order, seen] = [[], new Set()];
  const visit = (app) => {
    if (seen.has(app) || !names.includes(app)) return;
    seen.add(app);
    apps.get(app).followers.forEach(visit);
    order.push(app);
  };
  names.forEach(visit);
  const columns = new Map();
  for (const app of order.reverse()) {
    const followed = [...columns].filter(([each]) => apps.get(each).followers.includes(app));
    columns.set(app, Math.max(-1, ...followed.map(([, column]) => column)) + 1);
  }
  return new Map([...Map.groupBy(names, (app) => columns.get(app))].flatMap(([column, all]) => all.map((app, row) => [app, { column, row }])));
}

/** Draws the first of the apps in `names`, with the arrows between them. */
function graph(names, { edges, apps }, label) {
  const places = layOut(names.slice(0, DRAWN_MAX), apps);
  const at = (each) => [places.get(each).column * COLUMN_WIDTH + 1, places.get(each).row * ROW_HEIGHT + 1];
  const arrow = ({ from, to, subscribers }) => {
    const [[fromX, fromY], [toX, toY]] = [at(from), at(to)];
    const [begin, end, tip, gap] = [fromY + BOX_HEIGHT / 2, toY + BOX_HEIGHT / 2, toX + BOX_WIDTH + 1, COLUMN_WIDTH - BOX_WIDTH - 1];
    const curve = (x, y, lastY) => `C${x - gap / 2} ${y} ${x - gap / 3} ${lastY} ${x - gap + 8} ${lastY}h-8`;
    // An arrow that passes other columns runs between two rows, beside those from the next columns.
    const lane = fromY + BOX_HEIGHT + 6 + (places.get(from).column % 3) * 5;
    const passing = fromX > toX ? `M${fromX} ${begin}${curve(fromX, begin, lane)}H${tip + gap}${curve(tip + gap, lane, end)}` : `M${fromX + BOX_WIDTH / 2} ${fromY + BOX_HEIGHT}V${lane}H${tip + 14}V${end}H${tip}`;
    return svg('g', null,
      svg('path', { d: `${fromX - toX === COLUMN_WIDTH ? `M${fromX} ${begin}${curve(fromX, begin, end)}` : passing}m6 -4l-6 4l6 4` }),
      svg('title', null, `${escaped(from)} follows ${escaped(to)} with ${plural(subscribers, 'subscriber')}`));
  };
  const box = (each) => {
    const [[x, y], letters, app] = [at(each), [...escaped(each)], apps.get(each)];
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
    el('p', { class: 'quiet' }, 'An arrow points to the app that is followed.', names.length > DRAWN_MAX && ` ${number(names.length - DRAWN_MAX)} more apps are not drawn.`),
  ];
}

const NO_EDGES = 'No subscriber says which app it belongs to.';

function unansweredText(nodes) {
  return nodes.map((node) => `Node ${node} did not answer or has just started: subscribers may be missing.`).join(' ');
}

const APP_COLUMNS = [
  { head: 'App', kind: 'wide', sort: (it) => it.app, cell: (it) => link(route('subscribers', it.app), name(it.app)) },
  { head: 'Instances', sort: (it) => it.counts?.up ?? -1, cell: (it) => el('span', { class: `health health-${healthOf(it).level}` }, healthOf(it).text) },
  { head: 'Subscribers', kind: 'number', sort: (it) => it.subscribers, cell: (it) => number(it.subscribers) },
  { head: 'Apps that follow it', kind: 'number', sort: (it) => it.followers.length, cell: (it) => number(it.followers.length) },
];

export function open(context) {
  return context.parts.length > 0 ? openApp(context) : openAll(context);
}

async function openAll({ root, signal }) {
  const picture = el('div');
  const notes = el('p', { class: 'quiet', role: 'status' });
  const table = sortedTable({ caption: 'Followed apps', columns: APP_COLUMNS, key: (it) => it.app, emptyText: 'Nobody follows an app by its name.' });
  const read = async () => {
    const whole = await readGraph(signal);
    const { edges, apps, ofAll, unanswered } = whole;
    const followed = [...apps.values()].filter((it) => it.subscribers > 0).sort((one, other) => other.subscribers - one.subscribers);
    const names = [...new Set(followed.filter((it) => it.followers.length > 0).flatMap((it) => [it.app, ...it.followers]))];
    table.show(followed);
    fillIfChanged(picture, [edges, [...apps]], () => (names.length > 0 ? graph(names, whole, 'Apps that depend on others') : empty(NO_EDGES)));
    notes.textContent = [ofAll > 0 ? `Besides, ${plural(ofAll, 'subscriber follows', 'subscribers follow')} all apps.` : '', unansweredText(unanswered)].join(' ');
  };
  await read();
  root.replaceChildren(card('Which app follows which', null, picture, notes), table.node);
  every(REFRESH_EVERY, throttled(read, REFRESH_EVERY / 2, signal), signal);
}

async function openApp({ parts: [app], root, signal }) {
  const picture = el('div');
  const notes = el('p', { class: 'quiet', role: 'status' });
  const table = sortedTable({ caption: `Subscribers of ${app}`, columns: COLUMNS, key: (it) => it.key, emptyText: 'Nobody follows this app.' });
  const read = async () => {
    const [list, whole] = await Promise.all([getLocal(path`v1/apps/${app}/subscribers`, signal), readGraph(signal)]);
    const shown = list.subscribers.slice(0, SHOWN_MAX);
    const others = list.subscribers.length - shown.length + list.omitted;
    const names = dependants(app, whole.apps);
    table.show(shown.map((it, index) => ({ ...it, key: `${it.token} ${it.id ?? index}` })), false);
    fillIfChanged(picture, [whole.edges, [...whole.apps]], () => (names.length > 1 ? graph(names, whole, `Apps that depend on ${escaped(app)}`) : empty(NO_EDGES)));
    notes.textContent = [others > 0 ? `${number(others)} more subscribers are not shown.` : '', unansweredText(list.unresponsive_nodes)].join(' ');
  };
  await read();
  root.replaceChildren(card('Apps that depend on it', link(route('apps', app), 'Instances'), picture, notes), table.node);
  every(REFRESH_EVERY, throttled(read, REFRESH_EVERY / 2, signal), signal);
}
