// One instance: its record, its history and its shards.

import { get, may, path, revisionOf } from '../api.js';
import { actions, onlyWith } from '../dialogs.js';
import { addressOf, ago, button, card, checkList, el, empty, escaped, failingChecks, fill, fillIfChanged, link, name, number, plural, route, shardLink, showRevision, stat, state, time } from '../dom.js';
import { INSTANCE_EVENT_COLUMNS, removalText, eventKey, merge } from '../events.js';
import { hostOf } from '../hosts.js';
import { every, throttled, watch } from '../live.js';
import { rowTable } from '../table.js';
import { assignment } from './shards.js';

const PAGE_SIZE = 100;

/** Maximum number of past events that the page keeps in memory. */
const EVENTS_MAX = 2_000;

/** Maximum number of shards listed for a worker. */
const SHARDS_MAX = 200;

export function title([app, id]) {
  return ['Apps', app, id];
}

export async function open({ parts: [app, id], root, signal }) {
  const recordBox = el('div');
  const shardsBox = el('div');
  const raw = el('pre', { class: 'raw', tabindex: '0', 'aria-label': 'Raw record' });
  const history = rowTable({ caption: `History of ${id}`, columns: INSTANCE_EVENT_COLUMNS, key: eventKey, emptyText: 'No recent events of this instance.' });
  const coverage = el('p', { class: 'quiet' });
  let events = [];
  let cursor = null;

  const readRecord = async () => {
    const record = await nullIfUnknown(get(path`v1/apps/${app}/instances/${id}`, null, signal));
    // `fillIfChanged` redraws only if its second argument changes. Include the current second in it, so that the age of
    // the last heartbeat is redrawn even if the record has not changed.
    fillIfChanged(recordBox, [record ?? events[0], record && Math.floor(Date.now() / 1000)], () => (record ? showRecord(record, readRecord) : notRegistered(events[0])));
    fillIfChanged(raw, record, () => (record ? JSON.stringify(record, null, 2).replace(/[^\n]+/g, escaped) : 'Not registered.'));
  };
  const readShards = async () => fillIfChanged(shardsBox, ...await shardsOf(app, id, signal));
  const readHistory = async () => {
    const response = await get('v1/events', { app, instance: id, kind: 'instance', limit: PAGE_SIZE }, signal);
    events = response.events;
    cursor = response.next_cursor;
    history.show(events);
    showCoverage(response);
    return revisionOf(response);
  };
  const showCoverage = ({ covered: ranges, first_revision: begin }) => {
    const first = ranges[0]?.[0];
    fill(coverage, first > begin ? ['The history of this node starts at revision ', showRevision(first), '. '] : '', ranges.length > 1 ? 'Some events in between are missing.' : '');
    older.hidden = cursor === null || events.length >= EVENTS_MAX;
  };
  const older = button('Older', async () => {
    const response = await get('v1/events', { app, instance: id, kind: 'instance', limit: PAGE_SIZE, cursor }, signal);
    events = events.concat(response.events);
    cursor = response.next_cursor;
    history.show(events);
    showCoverage(response);
  });
  const refresh = throttled(() => Promise.all([readRecord(), readShards()]), 700, signal);

  const from = await readHistory();
  await Promise.all([readRecord(), readShards()]);
  root.replaceChildren(
    card('Record', null, recordBox),
    card('History', link(`#/events?app=${encodeURIComponent(app)}`, 'Events of the app'), history.node, older, coverage),
    card('Shards', link(route('shards'), 'All shards'), shardsBox),
    card('Raw record', null, raw));
  every(5_000, refresh, signal);
  watch({ app, id, kind: ['instance', 'shard', 'worker'] }, from, {
    signal,
    onEvents: (newer) => {
      events = merge(newer.filter((event) => event.kind === 'instance'), events, EVENTS_MAX);
      history.show(events);
      refresh();
    },
    onCompacted: readHistory,
  });
}

/** Awaits a request and returns its response, or null if the object does not exist. */
async function nullIfUnknown(request) {
  try {
    return await request;
  } catch (error) {
    if (['unknown-instance', 'unknown-app', 'unknown-shard-set'].includes(error.code)) return null;
    throw error;
  }
}

function showRecord(record, onChange) {
  const { override, health } = record;
  const metadata = Object.entries(record.metadata);
  return [
    el('div', { class: 'headline' }, state(record.state), actions([record], onChange)),
    override ? el('p', { class: 'warning' }, el('b', null, `${record.state} by an operator`),
      override.reason ? [': ', name(override.reason, { class: 'sentence' })] : '', ', since ', time(override.since), override.expires ? [', until ', time(override.expires)] : ', until the override is removed') : null,
    health ? showHealth(health) : null,
    checkList(record.checks),
    el('dl', { class: 'stats' },
      stat('Address', record.ip ? name(addressOf(record)) : '–'),
      hostOf(record) ? stat('Host', link(route('hosts', record.hostname), name(record.hostname))) : stat('Host name', name(record.hostname || '–')),
      stat('Version', name(record.version || '–')),
      stat('Zone', name(record.zone || '–')),
      stat('Weight', number(record.weight)),
      stat('Last heartbeat', ago(record.last_heartbeat)),
      stat('TTL', record.persistent ? 'none: persistent' : record.ttl),
      stat('Registered', time(record.registered_at)),
      stat('Incarnation', showRevision(record.incarnation)),
      stat('Session', link(route('sessions', record.session), showRevision(record.session))),
      stat('Revision', showRevision(record.revision))),
    record.tags ? el('dl', { class: 'pairs' }, el('dt', null, 'Tags'), el('dd', null, record.tags.map(tag => el('div', null, name(tag, { class: 'whole' }))))) : null,
    metadata.length > 0
      ? el('dl', { class: 'pairs' }, metadata.map(([key, value]) => [el('dt', null, name(key)), el('dd', null, name(value, { class: 'whole' }))]))
      : el('p', { class: 'quiet' }, 'No metadata.'),
  ];
}

function showHealth(health) {
  if (health.status !== 'healthy') return el('div', { class: 'warning' }, el('b', null, health.status), failingChecks(health));
  return el('p', { class: 'quiet' }, el('b', null, health.status), health.detail ? [': ', name(health.detail, { class: 'sentence' })] : '');
}

/** Shows that the instance is not registered, and why it left. `last` is its newest event in the history, if any. */
function notRegistered(last) {
  return el('p', null, el('b', null, 'Not registered'), last?.event === 'delete' ? [': ', removalText(last)] : null, '. This page updates when the instance registers.');
}

/** Reads the instance's role in each shard set. An instance can be a worker, or a shard that is assigned to a worker.
 *  Returns the roles and a function that renders them. */
async function shardsOf(app, id, signal) {
  if (!may('read')) return [null, () => empty(`Shown ${onlyWith('read')}.`)];
  const { shard_sets: sets } = await get('v1/shard-sets', null, signal);
  const shard = `${app.replaceAll('%', '%25').replaceAll('/', '%2F')}/${id}`;
  const roles = await Promise.all(sets.map(async ({ set, workers }) => ({
    set,
    workersApp: workers,
    shard: (await nullIfUnknown(get(path`v1/shard-sets/${set}/shards`, { shard, deleted: 'true' }, signal)))?.shards[0] ?? null,
    worker: workers === app ? await nullIfUnknown(get(path`v1/shard-sets/${set}/workers/${id}`, null, signal)) : null,
  })));
  return [roles, () => {
    const lines = roles.flatMap((role) => [showShard(role), showWorker(role)]).filter(Boolean);
    return lines.length > 0 ? lines : empty('This instance is neither a shard nor a worker of a shard set.');
  }];
}

function showShard({ set, workersApp, shard }) {
  if (!shard) return null;
  return el('p', null, 'Shard of ', link(route('shards', set), name(set)), ': ', assignment(shard, workersApp), '.');
}

function showWorker({ set, worker }) {
  if (!worker) return null;
  const { shards } = worker;
  const shown = shards.slice(0, SHARDS_MAX);
  const more = shards.length - shown.length;
  const revoking = shards.filter((shard) => shard.revoking).length;
  return el('div', null,
    el('p', null, 'Worker of ', link(route('shards', set), name(set)), `: holds ${plural(shards.length, 'shard')}, ${number(revoking)} of them being revoked.`),
    el('ul', { class: 'chips' }, shown.map((shard) => el('li', { class: shard.revoking ? 'revoking' : null }, shardLink(shard.shard)))),
    more > 0 ? el('p', { class: 'quiet' }, `and ${number(more)} more`) : null);
}
