// Rings: the shares of the workers, the owners of a key, and the keys that would move if a worker left.

import { ApiError, dryRun, get, path, revisionOf, send } from '../api.js';
import { colourVars, palette, swatch } from '../colour.js';
import { button, card, el, empty, escaped, fill, fillIfChanged, link, name, number, percent, plural, route, showRevision, stat, svg } from '../dom.js';
import { throttled, watch } from '../live.js';
import { rowTable, sortedTable } from '../table.js';

/** Maximum number of rings listed. */
const RINGS_MAX = 500;

/** The ring diagram draws one arc per slot for up to this many slots. For larger rings, it draws one arc per worker. */
const ARCS_MAX = 720;

/** Maximum number of workers to list when previewing which workers would gain keys if one were removed. */
const GAINS_MAX = 12;

export function title([app]) {
  return app === undefined ? ['Ring'] : ['Ring', app];
}

export async function open(context) {
  await (context.parts.length === 0 ? listRings(context) : showRing(context));
}

async function listRings({ root, signal }) {
  const table = rowTable({
    caption: 'Rings',
    columns: [
      { head: 'App', kind: 'wide', cell: (ring) => link(route('ring', ring.app), name(ring.app)) },
      { head: 'Workers', kind: 'number', cell: (ring) => number(ring.workers) },
      { head: 'Slots', kind: 'number', cell: (ring) => number(ring.slots) },
      { head: 'Replicas', kind: 'number', cell: (ring) => number(ring.replicas) },
      { head: 'Epoch', kind: 'number', cell: (ring) => showRevision(ring.epoch) },
    ],
    key: (ring) => ring.app,
    emptyText: ['No app has a ring. ', el('code', null, 'roster ring create APP'), ' creates one.'],
  });
  const rings = new Map();
  const apply = (events) => {
    for (const event of events) {
      if (event.event === 'put') rings.set(event.app, summary(event.app, event.value));
      else rings.delete(event.app);
    }
  };
  const read = async () => {
    rings.clear();
    const { events, revision } = await readInitialState(signal);
    apply(events);
    return revision;
  };
  const show = () => table.show([...rings.values()].sort((one, other) => (one.app < other.app ? -1 : 1)).slice(0, RINGS_MAX));
  const from = await read();
  show();
  root.replaceChildren(table.node);
  watch({ kind: 'ring' }, from, {
    signal,
    onEvents: (events) => { apply(events); show(); },
    onCompacted: async () => { const revision = await read(); show(); return revision; },
  });
}

function summary(app, ring) {
  return { app, workers: ring.workers.length, slots: ring.slots.length, replicas: ring.replicas, epoch: ring.epoch };
}

/** Reads all rings from the initial state of a watch, because no other call lists them. */
async function readInitialState(signal) {
  const stop = new AbortController();
  const response = await send('v1/watch', {
    parameters: { kind: 'ring' }, headers: { Accept: 'application/x-ndjson' }, signal: AbortSignal.any([signal, stop.signal]),
  });
  if (!response.ok) throw new ApiError(await response.json());
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  const events = [];
  let rest = '';
  for (;;) {
    const { value, done } = await reader.read();
    if (done) throw new Error('the connection was closed while the rings were listed');
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    for (const line of lines) {
      const event = JSON.parse(line);
      if (event.event === 'put') events.push(event);
      if (event.event === 'initial-state-end') {
        stop.abort();
        return { events, revision: event.revision };
      }
    }
  }
}

async function showRing({ parts: [app], query, root, signal }) {
  const statsBox = el('div');
  const picture = el('div', { class: 'ring-picture' });
  const moves = el('div', { role: 'status' });
  const found = el('div', { role: 'status', class: 'found' });
  const key = el('input', { type: 'search', placeholder: 'Any key', 'aria-label': 'Key to look up', autocomplete: 'off', spellcheck: 'false', value: query.get('key') ?? '' });
  let colours = palette([]);
  const table = sortedTable({
    caption: `Workers of the ring of ${app}`,
    columns: [
      { head: 'Worker', kind: 'wide', cell: (worker) => [swatch(colours.get(worker.id)), ' ', link(route('apps', app, worker.id), name(worker.id))] },
      { head: 'Weight', kind: 'number', cell: (worker) => number(worker.weight) },
      { head: 'Slots', kind: 'number', cell: (worker) => number(worker.slots) },
      { head: 'Share of keys', kind: 'number', cell: (worker) => percent(worker.share) },
      { head: 'Fair share', kind: 'number', cell: (worker) => el('span', { class: 'quiet' }, percent(worker.fairShare)) },
      { head: 'Removal', kind: 'last', cell: (worker) => button('Simulate', () => simulate(worker.id), { 'aria-label': `Simulate the removal of ${escaped(worker.id)}` }) },
    ],
    key: (worker) => worker.id,
    emptyText: 'The ring has no workers, because no instance of this app is up.',
  });

  const missing = el('div');
  const missingCard = card('Ring', link(route('apps', app), 'Instances'), missing);
  const ringCards = el('div', { class: 'columns' },
    card('Ring', link(`#/events?app=${encodeURIComponent(app)}&kind=ring`, 'Changes'), picture, statsBox),
    el('div', null,
      card('Look up a key', null, el('div', { class: 'tools' }, key), found),
      card('Workers', null, moves, table.node)));
  const toggle = (exists) => {
    ringCards.hidden = !exists;
    missingCard.hidden = exists;
  };

  /** Reads the ring and returns its revision; 0 if the app has no ring. */
  const read = async () => {
    let ring;
    try {
      ring = await get(path`v1/apps/${app}/ring`, null, signal);
    } catch (error) {
      if (error.code !== 'no-ring' && error.code !== 'unknown-app') throw error;
      // If the app is unknown when the page opens, that is an error. If it is deleted later, the page says so.
      if (error.code === 'unknown-app' && !ringCards.isConnected) throw error;
      fillIfChanged(missing, error.code, () => (error.code === 'unknown-app' ? empty('This app was deleted.') : noRing(app)));
      toggle(false);
      return 0;
    }
    toggle(true);
    const shares = await dryRun(path`v1/apps/${app}/ring/simulate`, {}, signal);
    const workers = workersOf(ring, shares);
    colours = palette(workers.map((worker) => worker.id));
    fillIfChanged(statsBox, [ring.epoch, workers.length], () => ringStats(ring, workers, shares));
    fillIfChanged(picture, [ring.epoch, workers], () => draw(ring, workers, colours));
    table.show(workers);
    if (key.value) await lookUp();
    return revisionOf(ring);
  };

  async function lookUp() {
    if (!key.value) return fill(found);
    try {
      const { epoch, owners: [owner, ...replicas] } = await get(path`v1/apps/${app}/ring/owners`, { key: key.value }, signal);
      picture.querySelectorAll('.arc').forEach((arc) => arc.classList.toggle('selected', arc.dataset.worker === owner?.id));
      fill(found, !owner ? 'No owner, because the ring has no workers.' : [
        'Owned by ', link(route('apps', app, owner.id), name(owner.id)),
        replicas.length > 0 ? [', replicas on ', replicas.flatMap((each, index) => [index > 0 ? ', ' : '', name(each.id)])] : '',
        el('span', { class: 'quiet' }, ' at epoch ', showRevision(epoch))]);
    } catch (error) {
      if (!signal.aborted) fill(found, escaped(error.message));
    }
  }

  async function simulate(id) {
    fill(moves, 'Computing …');
    try {
      const response = await dryRun(path`v1/apps/${app}/ring/simulate`, { leave: [id] }, signal);
      const gains = response.workers.filter((each) => each.weight_after > 0).map((each) => ({ id: each.id, by: each.share_after - each.share_before })).sort((a, b) => b.by - a.by);
      fill(moves,
        el('h3', null, 'Without ', name(id)),
        el('p', null, `${percent(response.moved / response.keys)} of ${number(response.keys)} sample keys would move, all of them owned by this worker. `,
          link(route('apps', app, id), 'Drain or remove the instance')),
        gains.length > 0
          ? el('ul', { class: 'gains' }, gains.slice(0, GAINS_MAX).map((each) => el('li', null, swatch(colours.get(each.id)), ' ', name(each.id), ` +${percent(each.by)}`)))
          : el('p', null, 'No other worker could take them over.'),
        gains.length > GAINS_MAX ? el('p', { class: 'quiet' }, `and ${number(gains.length - GAINS_MAX)} more`) : null);
    } catch (error) {
      if (!signal.aborted) fill(moves, escaped(error.message));
    }
  }

  key.addEventListener('input', throttled(lookUp, 200, signal));
  // A missing ring has no revision to watch from. So fetch the current revision before reading the ring, and start the
  // watch there if there is no ring. A ring created in between is then not missed.
  const newestRevision = async () => revisionOf(await get('v1/events', { app, limit: 1 }, signal));
  const revision = await newestRevision();
  const from = await read();
  root.replaceChildren(missingCard, ringCards);
  watch({ app, kind: ['ring', 'app'] }, from || revision, {
    signal,
    onEvents: throttled(read, 700, signal),
    onCompacted: async () => {
      const newest = await newestRevision();
      return (await read()) || newest;
    },
  });
}

function noRing(app) {
  return [
    el('p', null, el('b', null, 'This app has no ring.'), ' Its instances own no keys.'),
    el('p', null, el('code', null, `roster ring create ${escaped(app)}`), ' creates one; this page then shows it.'),
  ];
}

/** Returns a ring's workers, each with its number of slots and its share of the keys. `shares` holds the current
 *  shares, as estimated from sample keys. To get it, call `ring/simulate` without adding or removing any workers. */
function workersOf(ring, shares) {
  const slots = new Map();
  ring.slots.forEach((worker) => slots.set(worker, (slots.get(worker) ?? 0) + 1));
  const measured = new Map(shares.workers.map((each) => [each.id, each.share_before]));
  const total = ring.workers.reduce((sum, [, weight]) => sum + weight, 0);
  return ring.workers.map(([id, weight], index) => ({
    id, weight, slots: slots.get(index) ?? 0, share: measured.get(id) ?? 0, fairShare: total > 0 ? weight / total : 0,
  }));
}

/** The statistic "Deviation from fair shares" is shown only if there are at least this many sample keys per ring slot.
 *  With fewer keys, the estimate of each worker's share is too noisy. */
const KEYS_PER_SLOT_MIN = 100;

function ringStats(ring, workers, shares) {
  const vacant = ring.slots.length - workers.reduce((sum, worker) => sum + worker.slots, 0);
  const deviations = workers.map((worker) => (worker.fairShare > 0 ? worker.share / worker.fairShare - 1 : 0));
  const extreme = (pick) => signedPercent(deviations.reduce((one, other) => pick(one, other)));
  return [
    el('dl', { class: 'stats' },
      stat('Epoch', showRevision(ring.epoch)),
      stat('Slots', number(ring.slots.length), vacant > 0 ? `${number(vacant)} vacant` : null),
      stat('Replicas', number(ring.replicas)),
      stat('Seed', number(ring.seed)),
      shares.keys >= ring.slots.length * KEYS_PER_SLOT_MIN
        ? stat('Deviation from fair shares', deviations.length > 0 ? `${extreme(Math.min)} to ${extreme(Math.max)} %` : '–') : null),
    ring.omitted_workers?.length > 0 ? el('p', { class: 'warning' }, `${plural(ring.omitted_workers.length, 'instance')} not on the ring, because it has no slots left: use smaller weights.`) : null,
    el('p', { class: 'quiet' }, `Shares are measured with ${number(shares.keys)} sample keys. `, ring.slots.length > ARCS_MAX ? 'Each arc is the share of a worker, because there are too many slots to draw.' : 'Each arc is a slot. Keys of vacant slots belong to the other workers.'),
  ];
}

function signedPercent(part) {
  const rounded = Math.round(part * 100);
  return rounded > 0 ? `+${rounded}` : String(rounded);
}

/** Returns the arcs of the ring diagram in order, as `{ worker, part }`. `part` is the arc's fraction of the circle. */
function arcs(ring, workers) {
  if (ring.slots.length > ARCS_MAX) return workers.filter((worker) => worker.share > 0).map((worker) => ({ worker: worker.id, part: worker.share }));
  return ring.slots.map((worker) => ({ worker: ring.workers[worker]?.[0] ?? null, part: 1 / ring.slots.length }));
}

function draw(ring, workers, colours) {
  const all = arcs(ring, workers);
  if (all.length === 0) return empty('The ring is empty.');
  const size = 320;
  const outer = 150;
  const inner = 96;
  let position = 0;
  const paths = all.map(({ worker, part }) => {
    const [begin, end] = [position, position + part];
    position = end;
    const colour = worker === null ? null : colours.get(worker);
    const middle = point((begin + end) / 2, (outer + inner) / 2);
    return [
      svg('path', { class: worker === null ? 'arc vacant' : 'arc', 'data-worker': worker ?? '', vars: colour ? colourVars(colour) : {}, d: arc(begin, end, outer, inner) },
        svg('title', null, worker === null ? 'vacant' : escaped(worker))),
      colour && part > 0.025 ? svg('text', { class: 'arc-label', x: middle[0], y: middle[1], 'text-anchor': 'middle', 'dominant-baseline': 'central' }, colour.label) : null,
    ];
  });
  // Narrow the gaps between arcs if there are many, so that together they take at most a sixth of the circle.
  const gap = Math.min(1.4, outer / all.length);
  return svg('svg', { viewBox: `${-size / 2} ${-size / 2} ${size} ${size}`, role: 'img', vars: { '--gap': gap }, 'aria-label': `Ring of ${plural(workers.length, 'worker')}; the table of workers has the same data` },
    paths.flat(),
    svg('text', { class: 'ring-number', 'text-anchor': 'middle', y: 2 }, number(workers.length)),
    svg('text', { class: 'ring-caption', 'text-anchor': 'middle', y: 24 }, workers.length === 1 ? 'worker' : 'workers'));
}

/** Returns the coordinates of a point on a circle. `part` is the angle as a fraction of a full turn, measured clockwise
 *  from the top. */
function point(part, radius) {
  const angle = part * 2 * Math.PI - Math.PI / 2;
  return [Math.cos(angle) * radius, Math.sin(angle) * radius].map((value) => Number(value.toFixed(2)));
}

function arc(begin, end, outer, inner) {
  // SVG cannot draw a full circle as one arc.
  const stop = Math.min(end, begin + 0.99999);
  const large = stop - begin > 0.5 ? 1 : 0;
  return `M${point(begin, outer)}A${outer} ${outer} 0 ${large} 1 ${point(stop, outer)}L${point(stop, inner)}A${inner} ${inner} 0 ${large} 0 ${point(begin, inner)}Z`;
}
