// Pages for sessions. Each session owns instances, locks and election candidacies, which end when the session does.

import { get, may, path, remove } from '../api.js';
import { changeButton, confirm, onlyWith } from '../dialogs.js';
import { ago, card, el, empty, fillIfChanged, link, name, number, plural, route, showRevision, stat } from '../dom.js';
import { every, throttled } from '../live.js';
import { ROWS_MAX, sessionLink } from '../requests.js';
import { rowTable } from '../table.js';

/** Milliseconds between two polls of the displayed session. The page polls because watches omit heartbeats. */
const READ_EVERY = 2_000;

/** Milliseconds between two polls of the session list. The page polls because watches omit sessions. */
const LIST_EVERY = 3_000;

export function title(parts) {
  return ['Sessions', ...parts];
}

export function open(context) {
  return context.parts.length > 0 ? openSession(context) : listSessions(context);
}

/** Joins links with commas. */
function joined(links) {
  return links.map((each, index) => (index > 0 ? [', ', each] : each));
}

/** Returns links to a session's locks or elections, marking each one for which the session is still waiting. */
function links(section, requests) {
  return joined(requests.map((each) => [link(route(section, each.name), name(each.name)), each.fencing_token === null ? el('span', { class: 'quiet' }, ' (waits)') : null]));
}

async function listSessions({ root, signal }) {
  const summary = el('p', { class: 'quiet', role: 'status' });
  const table = rowTable({
    caption: 'Sessions',
    columns: [
      { head: 'Session', kind: 'wide', cell: (session) => sessionLink(session.session, session.name) },
      { head: 'Instances', kind: 'object', cell: ({ instances }) => joined(instances.map(({ app, id }) => link(route('apps', app, id), name(`${app}/${id}`)))) },
      { head: 'Locks', kind: 'object', cell: ({ locks }) => links('locks', locks) },
      { head: 'Elections', kind: 'object', cell: ({ elections }) => links('elections', elections) },
      { head: 'Others', kind: 'number minor', cell: (session) => session.omitted > 0 && number(session.omitted) },
      { head: 'Keys', kind: 'number minor', cell: (session) => session.held_keys && number(session.held_keys) },
      { head: 'TTL', kind: 'number minor', cell: (session) => session.ttl },
    ],
    key: (session) => session.session,
    emptyText: 'No sessions, except the private ones of single instances.',
  });
  const read = async () => {
    const { sessions, next_cursor: more } = await get('v1/sessions', { limit: ROWS_MAX }, signal);
    table.show(sessions);
    summary.textContent = `${more ? `The first ${number(ROWS_MAX)} sessions` : plural(sessions.length, 'session')}. The private session of a single instance is linked on the page of the instance.`;
  };
  await read();
  root.replaceChildren(summary, table.node);
  every(LIST_EVERY, throttled(read, 1_000, signal), signal);
}

async function openSession({ parts: [id], root, signal }) {
  if (!may('read')) {
    root.replaceChildren(empty(`Shown ${onlyWith('read')}.`));
    return;
  }
  const summary = el('div');
  const table = rowTable({
    caption: `Belongs to session ${id}`,
    columns: [
      { head: 'Kind', cell: (each) => each.kind },
      { head: 'Name', kind: 'wide', cell: (each) => link(each.to, name(each.name)) },
      { head: 'State', cell: (each) => each.state },
      { head: 'Owner or value', cell: ({ owner, value }) => (owner || value) && name(owner || value) },
      { head: 'Fencing token', kind: 'number', cell: (each) => each.fencing_token && showRevision(each.fencing_token) },
    ],
    key: (each) => each.to,
    emptyText: 'Nothing belongs to this session.',
  });
  const read = async () => {
    const session = await get(path`v1/sessions/${id}`, null, signal).catch((error) => {
      if (error.code !== 'unknown-session') throw error;
      return null;
    });
    if (session === null) {
      reading.abort();
      root.replaceChildren(empty('This session has ended: it was closed or expired. Everything that belonged to it ended with it.'));
      return;
    }
    // The API reports a session's last heartbeat only as a field of its instances, so read the first instance.
    const [first] = session.instances;
    const instance = first && await get(path`v1/apps/${first.app}/instances/${first.id}`, null, signal).catch(() => null);
    table.show(ownedResources(session));
    const close = changeButton(['operate', '*'], 'Close session', async () => { if (await closeSession(session)) read(); }, { class: 'danger' });
    fillIfChanged(summary, [session, instance && Math.floor(Date.now() / READ_EVERY)], () => card('Session', close, el('dl', { class: 'stats' },
      stat('Name', name(session.name || '–')),
      session.host && stat('Host', link(route('hosts', session.host), name(session.host))),
      session.held_keys && stat('Held keys', number(session.held_keys)),
      stat('TTL', session.ttl),
      stat('Last heartbeat', ago(instance?.last_heartbeat), instance ? null : 'known only if the session has an instance'))));
  };
  const reading = new AbortController();
  root.replaceChildren(summary, table.node);
  await read();
  every(READ_EVERY, throttled(read, 0, signal), AbortSignal.any([signal, reading.signal]));
}

/** Returns one table row for each instance, lock and election that belongs to a session. */
function ownedResources({ instances, locks, elections }) {
  return [
    ...instances.map(({ app, id }) => ({ kind: 'instance', name: `${app}/${id}`, to: route('apps', app, id), state: 'registered' })),
    ...locks.map((each) => ({ kind: 'lock', to: route('locks', each.name), state: each.fencing_token === null ? 'waits' : 'holds', ...each })),
    ...elections.map((each) => ({ kind: 'election', to: route('elections', each.name), state: each.fencing_token === null ? 'candidate' : 'leads', ...each })),
  ];
}

function closeSession({ session, name: text, instances, locks, elections, held_keys: keys }) {
  const held = (requests) => requests.filter((each) => each.fencing_token !== null).length;
  return confirm({
    title: 'Close this session',
    subject: name(text || session),
    text: 'Everything that belongs to the session ends immediately. Its process finds out at its next heartbeat, and may continue working until then.',
    preview: async () => el('ul', null,
      instances.length > 0 && el('li', null, `${plural(instances.length, 'instance')} deregistered`),
      held(locks) > 0 && el('li', null, `${plural(held(locks), 'lock')} released, each to its next waiter`),
      held(elections) > 0 && el('li', null, `${plural(held(elections), 'election')} without this leader`),
      keys > 0 && el('li', null, `${plural(keys, 'key')} released or deleted`),
      el('li', null, 'No heartbeat is accepted for it any more')),
    fields: [],
    verb: 'Close session',
    danger: true,
    run: () => remove(path`v1/sessions/${session}`),
  });
}
