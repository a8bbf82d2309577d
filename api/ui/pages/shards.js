// Pages for shard sets: the holder of each shard, pending handovers, the workers' load, and the desired worker count.

import { dryRun, get, path } from '../api.js';
import { barChart } from '../chart.js';
import { colourVars, palette, swatch } from '../colour.js';
import { changeButton, forceRelease, leavesShardUnassigned } from '../dialogs.js';
import { button, card, el, empty, escaped, fill, fillIfChanged, link, name, number, plural, route, showRevision, stat, state, time } from '../dom.js';
import { every, throttled, untilDeleted, watch } from '../live.js';
import { scalingCard } from '../scaling.js';
import { rowTable, sortedTable } from '../table.js';

/** Number of shards on one page of the grid. */
const PAGE_SIZE = 1_500;

/** Maximum number of workers that the page lists. Only the listed workers are assigned a colour. */
const WORKERS_MAX = 500;

/** Maximum number of workers to list when previewing the removal of a worker. The preview lists the workers that would
 *  gain shards. */
const GAINS_MAX = 12;

/** Number of shards in the list of the heaviest ones, and per state in the list of those that are not running. */
const LISTED_MAX = 10;

/** The states of shards that need attention. The counts of a set have the same names. */
const TROUBLES = ['quarantined', 'failed', 'overdue', 'reserved', 'unassigned'];

export function title([set]) {
  return set === undefined ? ['Shards'] : ['Shards', set];
}

export async function open(context) {
  await (context.parts.length === 0 ? listSets(context) : showSet(context));
}

function coveredApps(set) {
  if (set.apps.length === 0) return 'none: static shards';
  return set.apps.length === 1 && set.apps[0] === '*' ? 'all others' : set.apps.flatMap((app, index) => [index > 0 ? ', ' : '', name(app)]);
}

/** Shows the number of shards that are unassigned, or whose holder is suspect (expired but not evicted yet). */
function withoutWorker({ counts }) {
  const count = counts.unassigned + counts.suspect;
  return count > 0 ? el('b', { class: 'count-suspect' }, number(count)) : '0';
}

const COLUMNS = [
  { head: 'Shard set', kind: 'wide', cell: (set) => link(route('shards', set.set), name(set.set)) },
  { head: 'Worker app', cell: (set) => link(route('apps', set.workers), name(set.workers)) },
  { head: 'Shard apps', kind: 'object', cell: coveredApps },
  { head: 'Shards', kind: 'number', cell: (set) => number(set.counts.shards) },
  { head: 'Assigned', kind: 'number wide-only', cell: (set) => number(set.counts.assigned) },
  { head: 'Moving', kind: 'number', cell: (set) => number(set.counts.pending) },
  { head: 'No worker', kind: 'number', cell: withoutWorker },
  { head: 'Workers', kind: 'number', cell: (set) => number(set.counts.available_workers) },
  { head: 'Desired', kind: 'number', cell: (set) => (set.desired === undefined ? el('span', { class: 'quiet' }, 'not scaled') : el('b', { class: set.desired === set.counts.available_workers ? null : 'count-draining' }, number(set.desired))) },
  { head: 'Imbalance', kind: 'number wide-only', cell: (set) => number(set.imbalance) },
];

async function listSets({ root, signal }) {
  const table = rowTable({
    caption: 'Shard sets', columns: COLUMNS, key: (set) => set.set,
    emptyText: ['No shard sets. ', el('code', null, 'roster shards create SET --workers APP --apps APP'), ' creates one.'],
  });
  const read = async () => {
    const { shard_sets: sets } = await get('v1/shard-sets', null, signal);
    table.show(await Promise.all(sets.map(async (set) => (set.scaling ? { ...set, desired: (await get(path`v1/shard-sets/${set.set}/scaling`, null, signal)).desired } : set))));
  };
  await read();
  root.replaceChildren(table.node);
  every(2_000, throttled(read, 1_000, signal), signal);
}

async function showSet({ parts: [set], query, root, signal }) {
  const statsBox = el('div');
  const grid = el('div', { class: 'cells', role: 'listbox', tabindex: '0', 'aria-label': 'Shards by holder' });
  const selection = el('div', { class: 'selection', role: 'status' });
  const errorBox = el('div');
  const position = el('span', { class: 'quiet' });
  const moves = el('div', { role: 'status' });
  const chart = el('div');
  const heaviest = shardTable('Heaviest shards');
  const troubled = shardTable('Shards that are not running');
  const troubleCard = card('Not running', null, troubled.node);
  const appFilter = el('input', { type: 'search', placeholder: 'App (full name)', 'aria-label': 'Shards of this app', autocomplete: 'off', spellcheck: 'false' });
  const workerFilter = el('select', { 'aria-label': 'Holder' }, el('option', { value: '' }, 'any holder'));
  /** The worker selected in the filter. The drop-down loads its options later, so it may not list this worker yet. */
  let wantedHolder = query.get('worker') ?? '';
  const first = button('First', () => openPage([]));
  const previous = button('Previous', () => openPage(pages.slice(0, -1)));
  const next = button('Next', () => openPage([...pages, last]));
  let colours = palette([]);
  /** The last shard of each page before the current one, as a stack of pagination cursors. */
  let pages = [];
  let last = null;
  let shown = [];
  let selected = null;
  let workersApp = '';

  const table = sortedTable({
    caption: `Workers of ${set}`,
    columns: [
      { head: 'Worker', kind: 'wide', cell: (worker) => [swatch(colours.get(worker.id)), ' ', link(route('apps', workersApp, worker.id), name(worker.id))] },
      { head: 'State', cell: (worker) => [state(worker.state), worker.error ? [' ', name(worker.error, { class: 'sentence' })] : null] },
      { head: 'Held', kind: 'number', cell: (worker) => number(worker.held) },
      { head: el('span', { class: 'visually-hidden' }, 'Held, as a bar'), kind: 'meter', cell: (worker) => el('meter', { min: 0, max: Math.max(1, worker.heldMax), value: worker.held, 'aria-label': `${number(worker.held)} held` }) },
      { head: 'Revoking', kind: 'number', cell: (worker) => number(worker.revoking) },
      { head: 'Incoming', kind: 'number', cell: (worker) => number(worker.incoming) },
      { head: 'Planned', kind: 'number', cell: (worker) => number(worker.load) },
      { head: 'Load', kind: 'number', cell: (worker) => number(worker.total_cost) },
      { head: 'Zone', cell: (worker) => name(worker.zone) },
      { head: 'Removal', kind: 'last', cell: (worker) => button('Simulate', () => simulate(worker.id), { 'aria-label': `Simulate the removal of ${escaped(worker.id)}` }) },
    ],
    key: (worker) => worker.id,
    emptyText: 'No workers are registered.',
  });

  const readSet = async () => {
    const response = await get(path`v1/shard-sets/${set}`, null, signal);
    workersApp = response.workers;
    const { workers } = await get(path`v1/shard-sets/${set}/workers`, { limit: WORKERS_MAX }, signal);
    const ids = workers.map((worker) => worker.id);
    colours = palette(ids);
    const heldMax = Math.max(0, ...workers.map((worker) => worker.held));
    table.show(workers.map((worker) => ({ ...worker, heldMax })));
    fillIfChanged(statsBox, response, () => setStats(response));
    fillIfChanged(workerFilter, ids, () => [el('option', { value: '' }, 'any holder'), ids.map((id) => el('option', { value: id }, escaped(id)))]);
    workerFilter.value = ids.includes(wantedHolder) ? wantedHolder : '';
    fillIfChanged(chart, workers.map((worker) => [worker.id, worker.state, worker.total_cost]), () => loadChart(workers, colours));
    await readNotable(response);
    return response;
  };
  const readNotable = async ({ cost, counts }) => {
    const list = async (filter) => (await get(path`v1/shard-sets/${set}/shards`, { ...filter, limit: LISTED_MAX }, signal)).shards;
    heaviest.node.hidden = cost === 'equal';
    if (cost !== 'equal') heaviest.show(await list({ heaviest: 'true' }));
    const lists = await Promise.all(TROUBLES.filter((each) => counts[each] > 0).map((each) => list({ state: each, deleted: 'true' })));
    troubled.show(lists.flat());
    troubleCard.hidden = lists.flat().length === 0;
  };
  const readShards = async () => {
    const parameters = { app: appFilter.value.trim(), worker: workerFilter.value, after: pages.at(-1), limit: PAGE_SIZE, deleted: 'true', standbys: 'true' };
    const response = await get(path`v1/shard-sets/${set}/shards`, parameters, signal);
    shown = response.shards;
    last = shown.at(-1)?.shard ?? null;
    first.disabled = previous.disabled = pages.length === 0;
    next.disabled = response.next_cursor === null;
    fill(position, `Page ${number(pages.length + 1)}: ${plural(shown.length, 'shard')}`);
    fillIfChanged(grid, [shown.map((shard) => [shard.shard, shard.holder, shard.next, shard.deleted]), [...colours.keys()]], () => (shown.length > 0 ? shown.map(cell) : empty('No shards, or none that match.')));
    if (selected) select(shown.findIndex((shard) => shard.shard === selected), false);
    return response.revision;
  };
  let shardSet;
  const read = async () => {
    shardSet = await readSet();
    return readShards();
  };

  function cell(shard, index) {
    const colour = shard.holder ? colours.get(shard.holder) : null;
    const kind = shard.holder === null ? 'unassigned' : shard.next !== null || shard.deleted ? 'revoking' : 'assigned';
    return el('span', {
      class: `cell cell-${kind}${colour ? '' : ' cell-none'}`, id: `cell-${index}`, role: 'option', 'aria-selected': 'false', 'data-index': index,
      vars: colour ? colourVars(colour) : {},
      title: `${escaped(shard.shard)}: ${shard.holder === null ? 'unassigned' : `held by ${escaped(shard.holder)}`}${shard.next ? `, moves to ${escaped(shard.next)}` : ''}${shard.deleted ? ', deleted' : ''}`,
    }, shard.holder === null ? '!' : colour?.label ?? '?');
  }

  function select(index, scroll = true) {
    grid.querySelector('[aria-selected=true]')?.setAttribute('aria-selected', 'false');
    const node = grid.children[index];
    const shard = shown[index];
    selected = shard?.shard ?? null;
    if (!shard || !node) {
      grid.removeAttribute('aria-activedescendant');
      fillIfChanged(selection, null, () => 'Select a shard with the mouse or the arrow keys.');
      return;
    }
    node.setAttribute('aria-selected', 'true');
    grid.setAttribute('aria-activedescendant', node.id);
    if (scroll) node.scrollIntoView({ block: 'nearest' });
    fillIfChanged(selection, shard, () => showShard(shard));
  }

  function showShard(shard) {
    const { standbys } = shard;
    return [
      el('b', null, shard.instance ? link(route('apps', shard.app, shard.instance), name(shard.shard)) : name(shard.shard)), ': ',
      assignment(shard, workersApp),
      standbys?.length > 0 ? ['; standbys: ', standbys.flatMap((id, index) => [index > 0 ? ', ' : '', name(id)])] : '',
      '. ', explanation(shard), ' ',
      shard.holder && (shard.next || shard.deleted) ? changeButton(['operate', set], 'Force release', async () => { if (await forceRelease(set, shard)) refresh(); }, { class: 'danger' }) : null,
    ];
  }

  async function simulate(id) {
    fill(moves, 'Computing …');
    try {
      const response = await dryRun(path`v1/shard-sets/${set}/plan`, { leave: [id] }, signal);
      const gains = response.loads.filter((each) => each.after > each.before).sort((a, b) => b.after - b.before - (a.after - a.before));
      fill(moves,
        el('h3', null, 'Without ', name(id)),
        leavesShardUnassigned(response)
          ? el('p', { class: 'warning' }, `${plural(response.moves.length + response.moves_omitted, 'shard')} would have no worker, because no other one is in service.`)
          : el('p', null, `${plural(response.moves.length + response.moves_omitted, 'shard')} would move, ${number(response.voluntary)} of them from workers that stay (the minimum is ${number(response.fewest)}).`),
        el('ul', { class: 'gains' }, gains.slice(0, GAINS_MAX).map((each) => el('li', null, swatch(colours.get(each.worker)), ' ', name(each.worker), `: ${number(each.before)} to ${number(each.after)}`))));
    } catch (error) {
      if (!signal.aborted) fill(moves, escaped(error.message));
    }
  }

  async function openPage(to) {
    pages = to;
    selected = null;
    try {
      await readShards();
      fill(errorBox);
    } catch (error) {
      if (!signal.aborted) fill(errorBox, el('p', { class: 'problem' }, escaped(error.message)));
    }
  }

  grid.addEventListener('click', (event) => {
    const index = event.target.closest('.cell')?.dataset.index;
    if (index !== undefined) select(Number(index));
  });
  grid.addEventListener('keydown', (event) => {
    const index = shown.findIndex((shard) => shard.shard === selected);
    const perRow = cellsPerRow(grid);
    const step = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: perRow, ArrowUp: -perRow }[event.key];
    const to = event.key === 'Home' ? 0 : event.key === 'End' ? shown.length - 1 : step === undefined ? null : index + step;
    if (to === null || shown.length === 0) return;
    event.preventDefault();
    select(Math.min(shown.length - 1, Math.max(0, to)));
  });
  appFilter.addEventListener('input', throttled(() => openPage([]), 300, signal));
  workerFilter.addEventListener('change', () => { wantedHolder = workerFilter.value; openPage([]); });
  const refresh = throttled(untilDeleted('unknown-shard-set', read, signal), 1_000, signal);
  const from = await read();
  select(-1);
  root.replaceChildren(
    card('Shard set', null, statsBox),
    troubleCard,
    card('Load', null, chart, heaviest.node),
    await scalingCard(shardSet, signal),
    card('Shards by holder', null,
      el('div', { class: 'tools' }, appFilter, workerFilter), selection, grid, errorBox,
      el('nav', { class: 'pager', 'aria-label': 'Pages of shards' }, first, previous, next, position),
      el('p', { class: 'quiet' }, 'Letters and colours are those of the workers below. Striped: being revoked. "!": unassigned.')),
    card('Workers', null, moves, table.node));
  every(5_000, refresh, signal);
  watch({ set, kind: ['worker', 'handover'] }, from, { signal, onEvents: refresh, onCompacted: read });
}

function loadChart(workers, colours) {
  if (workers.length === 0) return empty('No workers are registered.');
  const bars = workers.map(({ id, total_cost: value }) => (
    { labels: [escaped(id), colours.get(id).label], title: `${escaped(id)}: ${number(value)}`, value, vars: colourVars(colours.get(id)) }));
  const total = bars.reduce((sum, bar) => sum + bar.value, 0);
  const mean = total / Math.max(1, workers.filter((worker) => worker.state === 'up').length);
  return barChart(bars, mean, `Load of ${plural(workers.length, 'worker')}; the table of workers has the same data`);
}

function shardTable(caption) {
  return rowTable({
    caption,
    columns: [
      { head: caption, kind: 'wide', cell: (shard) => name(shard.shard) },
      { head: 'State', cell: (shard) => escaped(shard.state) },
      { head: 'Holder', cell: (shard) => shard.holder && name(shard.holder) },
      { head: 'Cost', kind: 'number', quiet: true, cell: (shard) => number(shard.cost) },
      { head: 'Details', kind: 'details', cell: explanation },
    ],
    key: (shard) => shard.shard,
    emptyText: 'No shards.',
  });
}

/** Says why a shard is not running, or else why it last moved. */
function explanation({ state: value, detail, holder, retry_at: retryAt, last_move: move }) {
  const why = detail ? [name(detail, { class: 'sentence' }), retryAt ? ['; next attempt at ', time(retryAt)] : null] : null;
  if (!move?.from || (why && value !== 'held')) return why;
  const moved = move.from === holder ? 'restarted' : ['moved from ', name(move.from)];
  return [moved, ' at ', time(move.time), ` (${escaped(move.reason)})`, why ? ['; ', why] : null];
}

/** Describes the holder of a shard, and whether the shard is about to move or be deleted. */
export function assignment(shard, workersApp) {
  return [
    shard.holder ? ['held by ', link(route('apps', workersApp, shard.holder), name(shard.holder)), ' with fencing token ', showRevision(shard.fencing_token)] : 'unassigned',
    shard.next ? [', moves to ', name(shard.next), ' when released'] : null,
    shard.deleted ? ', deleted but not released yet' : null,
  ];
}

function cellsPerRow(grid) {
  const top = grid.children[0]?.offsetTop;
  const nextRow = [...grid.children].findIndex((cell) => cell.offsetTop !== top);
  return nextRow === -1 ? grid.children.length : nextRow;
}

function setStats(set) {
  const { counts } = set;
  return el('dl', { class: 'stats' },
    stat('Shards', number(counts.shards), set.route_keys ? 'each owns a range of keys' : null),
    stat('Assigned', number(counts.assigned)),
    stat('Moving', number(counts.pending)),
    stat('Unassigned', counts.unassigned > 0 ? el('span', { class: 'count-suspect' }, number(counts.unassigned)) : '0'),
    stat('Held by suspects', counts.suspect > 0 ? el('span', { class: 'count-suspect' }, number(counts.suspect)) : '0', counts.suspect > 0 ? 'nobody works on them' : null),
    stat('Deleted, not released', number(counts.deleted)),
    set.cost === 'equal' && !set.zone_affinity
      ? stat('Imbalance', number(set.imbalance), set.imbalance === 0 ? 'even' : 'largest difference from an even share')
      : stat('Busiest worker', number(set.peak_to_mean), 'times its share of the load'),
    stat('Workers', number(counts.available_workers), [' of ', link(route('apps', set.workers), name(set.workers))]),
    stat('Shard apps', coveredApps(set)),
    stat('Copies', number(set.copies), set.copies > 1 ? 'holder and standbys' : 'no standbys'),
    stat('Epoch', showRevision(set.epoch)));
}
