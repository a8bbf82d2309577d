// One app: its instances and their states, with actions for operators.

import { get, may, path, revisionOf } from '../api.js';
import { actionMenu, actions } from '../dialogs.js';
import { STATES, addressOf, ago, button, el, escaped, failingChecks, fillIfChanged, link, name, number, route, stat, state, time } from '../dom.js';
import { every, throttled, untilDeleted, watch } from '../live.js';
import { sortedTable } from '../table.js';

/** Milliseconds between two refreshes of the heartbeat column. It is polled, because watches do not report
 *  heartbeats. */
const HEARTBEATS_EVERY = 5_000;

/** If the last read of the instances took this many milliseconds or more, the periodic refresh of the heartbeat column
 *  is skipped, to spare the node. */
const SLOW = 1_000;

/** Maximum number of instances that the page loads. In larger apps, the user finds the rest with the filter. */
const INSTANCES_MAX = 1_000;

/** Instance states in the order in which rows are sorted: states that need attention come first. */
export const ORDER = ['suspect', 'unhealthy', 'maintenance', 'draining', 'starting', 'up'];

/** Maximum number of metadata entries shown in a row. */
const METADATA_MAX = 2;

export function title([app]) {
  return ['Apps', app];
}

function metadata(instance) {
  const entries = Object.entries(instance.metadata);
  const all = entries.map(([key, value]) => `${escaped(key)}=${escaped(value)}`).join('\n');
  const more = entries.length > METADATA_MAX ? ` +${number(entries.length - METADATA_MAX)}` : null;
  return el('span', { class: 'tags', title: all }, entries.slice(0, METADATA_MAX).map(([key, value]) => el('span', { class: 'tag' }, name(key), '=', name(value))), more);
}

/** Shows an instance's state. If an operator has overridden the state, also shows why, since when and until when.
 *  Otherwise it shows the output of any failing health checks. */
function stateCell({ state: value, override, health }) {
  if (!override) return [state(value), failingChecks(health)];
  return [state(value), el('span', { class: 'override' },
    override.reason ? name(override.reason, { class: 'sentence' }) : null,
    el('span', { class: 'wide-only' }, override.reason ? ', since ' : 'since ', time(override.since)),
    override.expires ? [', until ', time(override.expires)] : null)];
}

const COLUMNS = [
  { head: 'Instance', kind: 'wide', sort: (instance) => instance.id, cell: (instance) => link(route('apps', instance.app, instance.id), name(instance.id)) },
  { head: 'State', kind: 'status', sort: (instance) => ORDER.indexOf(instance.state) + instance.state, cell: stateCell },
  { head: 'Last heartbeat', quiet: true, sort: (instance) => -Date.parse(instance.last_heartbeat ?? 0), cell: (instance) => (instance.persistent ? el('span', { class: 'quiet' }, 'persistent') : ago(instance.last_heartbeat)) },
  { head: 'Address', cell: (instance) => (instance.ip ? name(addressOf(instance)) : el('span', { class: 'quiet' }, '–')) },
  { head: 'Version', kind: 'minor wide-only', sort: (instance) => instance.version, cell: (instance) => name(instance.version) },
  { head: 'Zone', kind: 'minor wider-only', sort: (instance) => instance.zone, cell: (instance) => name(instance.zone) },
  { head: 'Weight', kind: 'number minor wider-only', sort: (instance) => instance.weight, cell: (instance) => number(instance.weight) },
  { head: 'Metadata', kind: 'wide minor widest-only', cell: metadata },
];

/** Converts the user's search text to query parameters. Text that looks like a label selector is sent as a filter.
 *  Any other text is sent as a plain text search. */
function searchQuery(text) {
  const isSelector = /[=!<>]|\s(in|notin)\s*\(|^metadata\./.test(text);
  return isSelector ? { filter: text } : { q: text };
}

export async function open({ parts: [app], query, root, signal }) {
  const summary = el('div', { class: 'summary' });
  const filterError = el('p', { class: 'problem', role: 'alert', hidden: true });
  const search = el('input', {
    type: 'search', class: 'long', value: query.get('q') ?? '', autocomplete: 'off', spellcheck: 'false',
    placeholder: 'Text, or a filter: zone=a,!canary', 'aria-label': 'Search or filter instances',
  });
  const states = el('select', { 'aria-label': 'State' }, el('option', { value: '' }, 'any state'), STATES.map((each) => el('option', { value: each }, each)));
  const progress = el('span', { class: 'quiet', role: 'status' });
  const selection = el('div', { class: 'tools selected', role: 'status', hidden: true });
  const selectAll = el('input', { type: 'checkbox', 'aria-label': 'Select all', on: { change: () => select(selectAll.checked ? rows.map((each) => each.id) : []) } });
  /** The instances that match the current filter. `selected` holds the ids of the ticked instances. */
  let rows = [];
  const selected = new Set();
  let counts = {};
  let newestSearch = 0;
  let duration = 0;

  const mayOperate = may('operate', app);
  const table = sortedTable({
    caption: `Instances of ${app}`,
    columns: [
      ...(mayOperate ? [{ head: selectAll, kind: 'check', cell: checkbox }] : []),
      ...COLUMNS,
      { head: 'Actions', kind: 'last', cell: (instance) => actionMenu(instance, read) },
    ],
    key: (instance) => instance.id,
    emptyText: 'No instances, or none that match.',
  });

  function checkbox({ id }) {
    const box = el('input', { type: 'checkbox', checked: selected.has(id), 'data-id': id, 'aria-label': `Select ${escaped(id)}`, on: { change: () => {
      if (box.checked) selected.add(id);
      else selected.delete(id);
      showSelection();
    } } });
    return box;
  }

  function select(ids) {
    selected.clear();
    ids.forEach((id) => selected.add(id));
    showSelection();
  }

  function showSelection() {
    const chosen = rows.filter(({ id }) => selected.has(id));
    table.node.querySelectorAll('[data-id]').forEach((box) => { box.checked = selected.has(box.dataset.id); });
    selectAll.checked = chosen.length > 0 && chosen.length === rows.length;
    selectAll.indeterminate = chosen.length > 0 && chosen.length < rows.length;
    selection.hidden = chosen.length === 0;
    fillIfChanged(selection, chosen.map(({ id, state: value, incarnation }) => [id, value, incarnation]), () => chosen.length > 0 && [
      el('b', null, `${number(chosen.length)} selected`), actions(chosen, () => { select([]); read(); }), button('Clear', () => select([]))]);
  }

  /** Fetches up to `limit` instances that match both `condition` and the search text. The node searches for at most a
   *  second per request, so several requests may be needed if few instances match. */
  async function find(condition, limit) {
    const current = newestSearch;
    const text = search.value.trim();
    const { q, filter: selector } = text ? searchQuery(text) : {};
    // The user's selector comes first, so that the positions in the node's error messages match what the user typed.
    const filter = [selector, condition].filter(Boolean).join(',') || undefined;
    let found = [];
    let cursor;
    do {
      const response = await get(path`v1/apps/${app}/instances`, { cursor, limit: limit - found.length, q, filter, heartbeats: 'true' }, signal);
      found = found.concat(response.instances);
      cursor = response.next_cursor;
      if (current !== newestSearch) return found;
      progress.textContent = cursor && found.length < limit ? `Searching: ${number(found.length)} found so far …` : '';
    } while (cursor && found.length < limit);
    if (cursor) progress.textContent = `The first ${number(INSTANCES_MAX)}; search for others.`;
    return found;
  }

  async function readInstances(isUpdate) {
    const current = newestSearch;
    const startedAt = Date.now();
    try {
      const inState = states.value && `state=${states.value}`;
      const isPartial = !inState && counts.up > INSTANCES_MAX;
      // Read the instances that need attention first, so that they are shown even if the app is too large to be read
      // completely.
      const others = isPartial && counts.up < STATES.reduce((sum, each) => sum + counts[each], 0) ? await find('state!=up', INSTANCES_MAX / 2) : [];
      const found = others.concat(await find(others.length > 0 ? 'state=up' : inState, INSTANCES_MAX - others.length));
      if (current !== newestSearch) return;
      rows = found.sort((one, other) => ORDER.indexOf(one.state) - ORDER.indexOf(other.state));
      filterError.hidden = true;
    } catch (error) {
      if (error.code !== 'invalid-filter') throw error;
      filterError.textContent = escaped(error.message);
      filterError.hidden = false;
      rows = [];
    } finally {
      duration = Date.now() - startedAt;
    }
    table.show(rows, isUpdate);
    showSelection();
  }

  const readApp = async () => {
    const response = await get(path`v1/apps/${app}`, null, signal);
    counts = response.counts;
    fillIfChanged(summary, response, () => appStats(response));
    return revisionOf(response);
  };
  const read = async () => {
    const revision = await readApp();
    await readInstances(true);
    return revision;
  };
  const refresh = throttled(untilDeleted('unknown-app', read, signal), 700, signal);
  const restart = throttled(() => readInstances(false), 300, signal);
  // A new search cancels the current one.
  const onFilter = () => { newestSearch += 1; restart(); };
  search.addEventListener('input', onFilter);
  states.addEventListener('change', onFilter);
  const from = await read();
  root.replaceChildren(summary, el('div', { class: 'tools' }, search, states, progress), filterError, selection, table.node);
  every(HEARTBEATS_EVERY, () => { if (duration < SLOW) refresh(); }, signal);
  watch({ app, kind: ['instance', 'app'] }, from, {
    signal,
    // Every event may change the counts.
    onEvents: refresh,
    onCompacted: read,
  });
}

/** Shows each version of a split with its percentage, the largest first. */
function splitStat(split) {
  const shares = Object.entries(split).sort(([, one], [, other]) => other - one);
  return stat('Split', el('span', { class: 'tags' }, shares.map(([version, percent]) => el('span', { class: 'tag' }, version ? name(version) : 'no version', ` ${percent}%`))));
}

function appStats(app) {
  const removal = app.remove_when_empty_after ?? app.default_remove_when_empty_after;
  return el('dl', { class: 'stats' },
    STATES.map((each) => stat(state(each), number(app.counts[each]))),
    app.kind === 0 ? null : stat('Kind for Sentinel', app.kind),
    stat('DNS label', app.dns_label ? name(app.dns_label) : 'none', app.dns_label ? null : 'its name is not a label'),
    stat('TTL', app.ttl ?? 'default', app.ttl_min || app.ttl_max ? `${app.ttl_min ?? 'any'} to ${app.ttl_max ?? 'any'}` : null),
    stat('Deleted when empty', removal ? `after ${removal}` : 'never', app.default_remove_when_empty_after ? 'since nobody has configured it' : null),
    app.self_preservation === null ? null : stat('Self-preservation', app.self_preservation ? 'on' : 'off'),
    app.min_available === undefined ? null : stat('Min available', number(app.min_available), 'healthy instances that a drain must leave'),
    app.split ? splitStat(app.split) : null,
    app.retries ? stat('Retries', number(app.retries), 'for gRPC with xDS') : null,
    app.call_timeout ? stat('Call timeout', app.call_timeout, 'for gRPC with xDS') : null,
    app.warm_up ? stat('Warm-up', app.warm_up) : null,
    app.settle ? stat('Settling time', app.settle) : null,
    app.own_zone_first ? stat('Own zone first', `from ${number(app.own_zone_first)} up`) : null,
    app.failover ? stat('Failover', 'to other datacenters') : null,
    stat('More', [
      link(`#/events?app=${encodeURIComponent(app.app)}`, 'Events'), ' ',
      link(route('subscribers', app.app), 'Subscribers'), ' ',
      link(route('ring', app.app), 'Ring'), ' ',
      link(route('documents', app.app), 'Documents'),
    ]));
}
