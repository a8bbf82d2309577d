// Who depends on an app: a graph of the apps that follow it, and the list of its subscribers.

import { getLocal, path } from '../api.js';
import { card, el, empty, escaped, fillIfChanged, link, name, number, route, showRevision, svg } from '../dom.js';
import { every, throttled } from '../live.js';
import { sortedTable } from '../table.js';

/** Milliseconds between two reads. Subscribers are not in the log, so no watch reports them. */
const REFRESH_EVERY = 3_000;

/** Limits of the graph: columns, apps in each, and characters of a name. */
const [COLUMNS_MAX, ROWS_MAX, LABEL_MAX] = [4, 30, 20];

/** Maximum number of subscribers in the table. */
const SHOWN_MAX = 1_000;

const [BOX_WIDTH, BOX_HEIGHT, COLUMN_WIDTH, ROW_HEIGHT] = [170, 28, 250, 40];

export function title([app]) {
  return ['Subscribers', app];
}

const orDash = (text) => (text === null ? el('span', { class: 'quiet' }, '–') : name(text));

const COLUMNS = [
  { head: 'App', kind: 'wide', sort: (it) => it.app ?? '', cell: (it) => (it.app === null ? orDash(null) : link(route('subscribers', it.app), name(it.app))) },
  { head: 'Name', kind: 'wide minor wide-only', cell: (it) => orDash(it.id) },
  { head: 'Address', sort: (it) => it.address ?? '', cell: (it) => orDash(it.address) },
  { head: 'Protocol', sort: (it) => it.protocol, cell: (it) => [it.protocol, it.stalled ? ', stalled' : null, it.connected ? null : el('span', { class: 'quiet' }, ', expected back')] },
  { head: 'Token', kind: 'minor wide-only', cell: (it) => orDash(it.token) },
  { head: 'Node', kind: 'number minor', sort: (it) => it.node, cell: (it) => it.node },
  { head: 'Known to have', kind: 'number minor wide-only', quiet: true, cell: (it) => (it.revision === null ? orDash(null) : showRevision(it.revision)) },
];

/** Returns the positions of the apps that depend on `app`, each one column right of the nearest that it follows. */
function layOut(app, edges) {
  const places = new Map([[app, { column: 0, row: 0 }]]);
  for (let column = 1; column < COLUMNS_MAX; column += 1) {
    const followers = edges.filter(({ from, to }) => places.get(to)?.column === column - 1 && !places.has(from)).map(({ from }) => from);
    [...new Set(followers)].slice(0, ROWS_MAX).forEach((each, row) => places.set(each, { column, row }));
  }
  return places;
}

function graph(app, dependencies) {
  const edges = dependencies.filter(({ from, to }) => from !== null && to !== null && from !== to);
  const places = layOut(app, edges);
  if (places.size === 1) return empty('No subscriber says which app it belongs to.');
  const at = (each) => [places.get(each).column * COLUMN_WIDTH + 1, places.get(each).row * ROW_HEIGHT + 1];
  const arrow = ({ from, to, subscribers }) => {
    const [[fromX, fromY], [toX, toY]] = [at(from), at(to)];
    const [begin, end, middle] = [fromY + BOX_HEIGHT / 2, toY + BOX_HEIGHT / 2, (fromX + toX + BOX_WIDTH) / 2];
    return svg('g', null,
      svg('path', { d: `M${fromX} ${begin}C${middle} ${begin} ${middle} ${end} ${toX + BOX_WIDTH + 1} ${end}m6 -4l-6 4l6 4` }),
      svg('title', null, `${escaped(from)} follows ${escaped(to)} with ${number(subscribers)} subscribers`));
  };
  const box = (each) => {
    const [[x, y], label] = [at(each), [...escaped(each)]];
    return svg('a', { href: route('subscribers', each) },
      svg('title', null, escaped(each)),
      svg('rect', { x, y, width: BOX_WIDTH, height: BOX_HEIGHT, rx: 6 }),
      svg('text', { x: x + 8, y: y + 18 }, label.length > LABEL_MAX ? `${label.slice(0, LABEL_MAX - 1).join('')}…` : label.join('')));
  };
  const corners = [...places.keys()].map(at);
  const [width, height] = [BOX_WIDTH, BOX_HEIGHT].map((size, axis) => Math.max(...corners.map((corner) => corner[axis])) + size + 1);
  return el('div', { class: 'dependencies' }, svg('svg', { width, height, 'aria-label': `Apps that depend on ${escaped(app)}` },
    edges.filter(({ from, to }) => places.has(from) && places.has(to)).map(arrow), [...places.keys()].map(box)));
}

export async function open({ parts: [app], root, signal }) {
  const picture = el('div');
  const notes = el('p', { class: 'quiet', role: 'status' });
  const table = sortedTable({ caption: `Subscribers of ${app}`, columns: COLUMNS, key: (it) => it.key, emptyText: 'Nobody follows this app.' });
  const read = async () => {
    const [list, { dependencies }] = await Promise.all([getLocal(path`v1/apps/${app}/subscribers`, signal), getLocal('v1/dependencies', signal)]);
    const shown = list.subscribers.slice(0, SHOWN_MAX);
    const others = list.subscribers.length - shown.length + list.left_off;
    table.show(shown.map((it, index) => ({ ...it, key: `${it.token} ${it.id ?? index}` })), false);
    fillIfChanged(picture, dependencies, () => graph(app, dependencies));
    notes.textContent = [
      others > 0 ? `${number(others)} more are not shown.` : '',
      ...list.unanswered_nodes.map((node) => `Node ${node} did not answer or has just started: subscribers may be missing.`),
    ].join(' ');
  };
  await read();
  root.replaceChildren(card('Apps that depend on it', link(route('apps', app), 'Instances'), picture), notes, table.node);
  every(REFRESH_EVERY, throttled(read, REFRESH_EVERY / 2, signal), signal);
}
