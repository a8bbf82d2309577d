// The list of all apps. Apps with problems come first.

import { STATES, ago, el, link, name, number, route } from '../dom.js';
import { every, throttled, watch } from '../live.js';
import { sortedTable } from '../table.js';
import { RecentChanges, bySeverity, readApps } from '../problems.js';

/** Milliseconds between two redraws of the table. The table reports an expired instance as a problem for ten minutes.
 *  No event marks the end of that period, so a timer is needed. */
const REFRESH_EVERY = 10_000;

export function title() {
  return ['Apps'];
}

const COUNT_COLUMNS = STATES.map((each) => ({
  head: each[0].toUpperCase() + each.slice(1),
  kind: { up: 'number', starting: 'number minor wide-only', maintenance: 'number minor wide-only' }[each] ?? 'number minor',
  sort: (app) => app.counts[each],
  cell: (app) => (app.counts[each] > 0 ? el('span', { class: `count count-${each}` }, number(app.counts[each])) : el('span', { class: 'quiet' }, '0')),
}));

/** Shows the problem that `RecentChanges.assess` has found in an app. */
export function problemCell({ severity, problem: text }) {
  return text && el('span', { class: severity > 2 ? 'app-problem bad' : 'app-problem' }, text);
}

const COLUMNS = [
  { head: 'App', kind: 'wide', sort: (app) => app.app, cell: (app) => link(route('apps', app.app), name(app.app)) },
  { head: 'Instances', kind: 'number', sort: (app) => app.all, cell: (app) => number(app.all) },
  ...COUNT_COLUMNS,
  { head: 'Problem', kind: 'wide', sort: (app) => app.severity, cell: problemCell },
  { head: 'Recent change', kind: 'minor wide-only', quiet: true, sort: (app) => Date.parse(app.changedAt ?? 0), cell: (app) => ago(app.changedAt) },
];

export async function open({ root, signal, query }) {
  const search = el('input', { type: 'search', value: query.get('q') ?? '', placeholder: 'Part of the name', 'aria-label': 'Search apps by name', autocomplete: 'off', spellcheck: 'false' });
  const states = el('select', { 'aria-label': 'Apps with instances in this state' },
    el('option', { value: '' }, 'in any state'), STATES.map((each) => el('option', { value: each }, `with ${each}`)));
  states.value = STATES.includes(query.get('state')) ? query.get('state') : '';
  const table = sortedTable({
    caption: 'Apps',
    columns: COLUMNS,
    key: (app) => app.app,
    emptyText: ['No app, or none that matches. An app is created with its first instance; ', el('code', null, 'roster demo'), ' registers some.'],
  });
  const changes = new RecentChanges();
  let apps = [];
  const show = (isUpdate) => {
    const text = search.value.trim().toLowerCase();
    const isWanted = (app) => app.app.toLowerCase().includes(text) && (!states.value || app.counts[states.value] > 0);
    table.show(apps.filter(isWanted).map((app) => changes.assess(app)).sort(bySeverity), isUpdate);
  };
  const read = async () => {
    apps = await readApps(signal);
    await changes.readLastEvents(apps, signal);
    show();
  };
  search.addEventListener('input', () => show(false));
  states.addEventListener('change', () => show(false));
  const from = await changes.read(signal);
  await read();
  root.replaceChildren(el('div', { class: 'tools' }, search, states), table.node);
  const refresh = throttled(read, 1_000, signal);
  every(REFRESH_EVERY, show, signal);
  watch({ kind: ['app', 'instance'] }, from, {
    signal,
    onEvents: (events) => { changes.add(events); refresh(); },
    onCompacted: async () => { const revision = await changes.read(signal); await read(); return revision; },
  });
}
