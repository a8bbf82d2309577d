// The results of the global search: apps, hosts, shard sets, locks, elections, instances, and instances that left.

import { get, may } from '../api.js';
import { onlyWith } from '../dialogs.js';
import { button, card, el, empty, link, name, number, plural, route, state } from '../dom.js';
import { removalText } from '../events.js';
import { readHosts } from '../hosts.js';
import { sleep } from '../live.js';
import { sortedTable } from '../table.js';

/** Number of matching live instances after which the search pauses, until the user clicks "Find more". */
const FOUND_MAX = 200;

/** Maximum number of results per kind: apps, hosts, shard sets, locks, elections, removed instances. */
const OTHERS_MAX = 50;

/** Maximum number of lock names, and of election names, that are searched. This is the API's largest page size. */
const NAMES_MAX = 10_000;

/** Number of recent events to search for removed instances. */
const EVENTS_MAX = 5_000;

export function title() {
  return ['Search'];
}

const COLUMNS = [
  { head: 'Name', kind: 'wide', cell: (hit) => link(hit.to, hit.parent ? [name(hit.parent), '/'] : null, name(hit.name)) },
  { head: 'Kind', cell: (hit) => hit.kind },
  { head: 'State', kind: 'wide', cell: (hit) => hit.status },
];

const hitOf = (kind, id, to, status) => ({ kind, name: id, to, status });

/** Searches the event history for removed instances. Returns the most recently removed first. */
async function findRemoved(text, signal) {
  const { events } = await get('v1/events', { kind: 'instance', limit: EVENTS_MAX }, signal);
  const seen = new Set();
  return events.filter((event) => {
    const key = `${event.app}\n${event.id}`;
    // Events come newest first. Only an instance's newest event shows whether it is gone.
    if (seen.has(key)) return false;
    seen.add(key);
    return event.event === 'delete' && key.toLowerCase().includes(text);
  }).slice(0, OTHERS_MAX).map((event) => ({ ...hitOf('instance', event.id, route('apps', event.app, event.id), removalText(event)), parent: event.app }));
}

async function findNamed(text, signal) {
  const [{ apps }, hosts, { shard_sets: sets }, { locks }, { elections }] = await Promise.all([
    get('v1/apps', { q: text, limit: OTHERS_MAX }, signal),
    readHosts(signal),
    get('v1/shard-sets', null, signal),
    get('v1/locks', { limit: NAMES_MAX }, signal),
    get('v1/elections', { limit: NAMES_MAX }, signal),
  ]);
  const matching = (all, key) => all.filter((each) => each[key].toLowerCase().includes(text)).slice(0, OTHERS_MAX);
  return [
    ...apps.map((app) => hitOf('app', app.app, route('apps', app.app), `${number(app.counts.up)} up`)),
    ...matching(hosts, 'host').map((host) => hitOf('host', host.host, route('hosts', host.host), state(host.state))),
    ...matching(sets, 'set').map((set) => hitOf('shard set', set.set, route('shards', set.set), plural(set.counts.shards, 'shard'))),
    ...matching(locks, 'name').map((lock) => hitOf('lock', lock.name, route('locks', lock.name), lock.holding > 0 ? ['held by ', name(lock.holders[0]?.owner ?? '')] : 'free')),
    ...matching(elections, 'name').map((election) => hitOf('election', election.name, route('elections', election.name), election.leader ? ['led by ', name(election.value ?? election.leader)] : 'no leader')),
  ];
}

export async function open({ query, root, signal }) {
  const text = (query.get('q') ?? '').trim();
  if (!may('read')) return root.replaceChildren(empty(`The search covers all apps, and is possible ${onlyWith('read')}.`));
  const table = sortedTable({
    caption: 'Search results', columns: COLUMNS, key: (hit) => `${hit.kind}\n${hit.to}`,
    emptyText: 'Nothing found. The search covers the names of apps, hosts, shard sets, locks and elections, and the names, addresses, versions, zones, metadata and tags of instances.',
  });
  const progress = el('p', { class: 'quiet', role: 'status' }, 'Searching …');
  const more = button('Find more', () => search(), { hidden: true });
  root.replaceChildren(card(['Results for “', name(text), '”'], null, progress, table.node, more));
  table.node.hidden = true;
  const [named, removed] = await Promise.all([findNamed(text.toLowerCase(), signal), findRemoved(text.toLowerCase(), signal)]);
  let instances = [];
  let cursor;

  /** Searches live instances. The results are not kept up to date, because each search makes the node scan the
   *  instances. */
  async function search() {
    more.disabled = true;
    const limit = instances.length + FOUND_MAX;
    // A short or empty page does not end the search; only a response without a cursor does.
    do {
      const response = await get('v1/instances', { q: text, limit: limit - instances.length, cursor }, signal);
      instances = instances.concat(response.instances.map((each) => ({ ...hitOf('instance', each.id, route('apps', each.app, each.id), state(each.state)), parent: each.app })));
      cursor = response.next_cursor;
      progress.textContent = `${number(instances.length)} instances found so far …`;
      await sleep(0, signal);
    } while (cursor && instances.length < limit && !signal.aborted);
    const hits = [...named, ...instances, ...removed];
    progress.textContent = cursor ? `The first ${number(hits.length)}; there are more.` : `${number(hits.length)} found.`;
    table.show(hits);
    table.node.hidden = false;
    more.disabled = more.hidden = !cursor;
    return hits;
  }

  const hits = await search();
  // Go straight to the only hit. Replace the history entry, so that the back button skips this page.
  if (hits.length === 1 && !cursor) location.replace(hits[0].to);
}
