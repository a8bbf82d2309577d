// Renders events as table rows, with links to the objects that changed.

import { addressOf, el, escaped, link, name, number, plural, route, shardLink, showRevision, time } from './dom.js';

/** Returns a key that is unique among events. The revision alone is not, since one revision may have many events. */
export function eventKey(event) {
  return [event.revision, event.kind, event.event, event.app, event.id, event.set, event.shard, event.value?.session, event.value?.owner].join('\n');
}

/** Shows the name of the changed object, linked to its page if it has one. */
function objectName(event) {
  const app = () => link(route('apps', event.app), name(event.app));
  switch (event.kind) {
    case 'instance':
      return [app(), '/', link(route('apps', event.app, event.id), name(event.id))];
    case 'shard':
      return shardLink(event.id);
    case 'app':
      return app();
    case 'ring':
      return link(route('ring', event.app), name(event.app));
    case 'worker':
    case 'handover':
      return [link(route('shards', event.set), name(event.set)), ': ', name(event.id)];
    case 'document':
      return [app(), '/', link(route('documents', event.app, event.id), name(event.id))];
    case 'lock':
    case 'election':
      return link(route(`${event.kind}s`, event.id), name(event.id));
    default:
      return name(event.id);
  }
}

/** Maps each kind of object to two labels: the first for `put` events and the second for `delete` events. */
const CHANGES = {
  instance: ['changed', 'left'],
  shard: ['created', 'deleted'],
  worker: ['assigned', 'released'],
  handover: ['preparing', 'ended'],
  lock: ['waiting', 'released'],
  election: ['candidate', 'ended'],
  alarm: ['raised', 'ended'],
};

/** Describes the change in one word. */
function changeOf({ kind, event, revision, incarnation, value }) {
  if (event === 'delete') return CHANGES[kind]?.[1] ?? 'deleted';
  if (kind === 'instance' && revision === incarnation) return 'joined';
  if (kind === 'lock' && value.fencing_token !== null) return 'acquired';
  if (kind === 'election' && value.fencing_token !== null) return 'elected';
  if (kind === 'worker' && value.revoking) return 'revoking';
  return CHANGES[kind]?.[0] ?? 'changed';
}

/** Shows the change and its reason. */
function change(event) {
  const label = changeOf(event);
  return [
    el('span', { class: `change change-${label}` }, label),
    event.reason && event.reason !== label ? [' ', el('b', { class: `reason reason-${event.reason}` }, event.reason)] : null,
  ];
}

/** Shows the most useful fields of the object that an event describes, such as an instance or a hash ring. */
function details(event) {
  const parts = [event.detail ? name(event.detail, { class: 'sentence' }) : null];
  const value = event.value ?? {};
  if (event.event === 'put') {
    switch (event.kind) {
      case 'instance':
        // Most ids contain the address, which need not be shown twice.
        if (value.ip && !event.detail && !event.id.includes(value.ip)) parts.push(name(`at ${addressOf(value)}`));
        parts.push(earlierOverride(event));
        break;
      case 'ring':
        parts.push(plural(value.workers?.length ?? 0, 'worker'));
        break;
      case 'worker':
      case 'handover':
        parts.push(shardLink(value.shard));
        break;
      case 'lock':
      case 'election':
        if (value.fencing_token !== null) parts.push('fencing token ', showRevision(value.fencing_token));
        break;
      case 'token':
        parts.push(value.grants.map(escaped).join(', '));
        break;
      case 'alarm':
        parts.push('self-preservation is active');
        break;
      default:
    }
  }
  if (event.event === 'delete' && event.shard) parts.push(shardLink(event.shard));
  return parts.filter(Boolean).flatMap((part, index) => (index > 0 ? [' ', part] : [part]));
}

/** Explains why a newly registered instance starts in `maintenance`: an operator put an earlier instance with the same
 *  id into maintenance. That override outlives the instance, and applies to the next instance with this id. */
function earlierOverride({ revision, incarnation, value, detail }) {
  // If the event has a `detail`, the detail already names the instance's state, so this note is not needed.
  if (revision !== incarnation || detail || value.state !== 'maintenance' || value.health?.status === value.state) return null;
  return [el('b', { class: 'reason reason-operator' }, value.state), ' because of an earlier override'];
}

/** Describes when and why an instance was removed, based on its `delete` event. */
export function removalText({ reason, time: at, detail }) {
  const silence = /^no heartbeat for (.+)/.exec(detail)?.[1];
  return [`${reason} at `, time(at), silence ? `, last heartbeat ${silence} before` : [': ', name(detail, { class: 'sentence' })]];
}

/** Returns who requested a change. This is the name of the token that was used. In a cluster without tokens, it is the
 *  author stored in the changed document. */
export function authorOf({ by, kind, value }) {
  return by ?? (kind === 'document' ? value?.by : null) ?? null;
}

export const TIME = { head: 'Time', cell: (event) => time(event.time) };
export const CHANGE = { head: 'Change', cell: change };
const KIND = { head: 'Kind', kind: 'minor', cell: (event) => escaped(event.kind) };
const NAME = { head: 'Name', kind: 'object', cell: objectName };
const DETAILS = { head: 'Details', kind: 'details', cell: details };
export const BY = { head: 'By', cell: (event) => authorOf(event) && name(authorOf(event)) };
const REVISION = { head: 'Revision', kind: 'number wider-only', cell: (event) => showRevision(event.revision) };

export const EVENT_COLUMNS = [TIME, CHANGE, KIND, NAME, DETAILS, BY, REVISION];
export const INSTANCE_EVENT_COLUMNS = [TIME, CHANGE, DETAILS, BY, REVISION];

/** Merges newer events (oldest first) with older ones (newest first). Returns at most `limit`, newest first, without
 *  duplicates. */
export function merge(newer, older, limit) {
  const seen = new Set();
  const all = [...newer].reverse().concat(older);
  return all.filter((event) => {
    const key = eventKey(event);
    return seen.has(key) ? false : seen.add(key);
  }).slice(0, limit);
}
