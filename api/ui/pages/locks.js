// Pages for locks and elections: their holders and waiters. An election is a lock whose holder is the leader.

import { get, remove, segment } from '../api.js';
import { REASON, changeButton, confirm } from '../dialogs.js';
import { card, el, fillIfChanged, link, name, number, plural, route, showRevision, time } from '../dom.js';
import { BY, CHANGE, TIME, eventKey } from '../events.js';
import { ROWS_MAX, describer, sessionLink, watchRequests } from '../requests.js';
import { rowTable } from '../table.js';

const EVENTS_MAX = 100;

/** Groups lock requests by lock. Locks that have waiters come first. */
function byLock(requests) {
  const locks = new Map();
  for (const request of requests) {
    if (!locks.has(request.name)) locks.set(request.name, { name: request.name, holders: [], waiters: [] });
    const { holders, waiters } = locks.get(request.name);
    (request.fencing_token === null ? waiters : holders).push(request);
  }
  const waits = (lock) => Number(lock.waiters.length > 0);
  return [...locks.values()].sort((one, other) => waits(other) - waits(one) || (one.name < other.name ? -1 : 1));
}

/** Creates the list and detail pages for either locks or elections. `variant` holds the labels, messages and columns
 *  that differ between the two. */
function pages(variant) {
  const { kind, section, caption } = variant;
  const columns = [
    { head: variant.holder, kind: 'wide', quiet: true, cell: (request) => sessionLink(request.session, request.sessionName) },
    ...variant.columns,
    { head: 'Fencing token', kind: 'number', cell: (request) => request.fencing_token && showRevision(request.fencing_token) },
    { head: 'Since', kind: 'number', quiet: true, cell: (request) => time(request.since) },
  ];

  function revoke({ name: id, holders, waiters: [next, ...others] }) {
    const nameOf = (request) => name(request.sessionName || request.session);
    return confirm({
      title: variant.title,
      subject: name(id),
      text: variant.warning,
      preview: async () => el('ul', null,
        holders.map((each) => el('li', null, nameOf(each), ` ${variant.loses}.`)),
        el('li', null, next ? [nameOf(next), ` ${variant.gains}${others.length > 0 ? `; ${plural(others.length, 'other')} in the queue` : ''}.`] : variant.nobody)),
      fields: [REASON],
      verb: variant.verb,
      danger: true,
      // Send the fencing tokens, so that only the holders shown in the dialog lose the lock, never a later holder.
      run: ({ reason }) => Promise.all([...new Set(holders.map((each) => each.fencing_token))]
        .map((token) => remove(`v1/${section}/${segment(id)}`, { fencing_token: token, reason }))),
    });
  }

  function revokeButton(lock) {
    if (lock.holders.length === 0) return null;
    return changeButton(['operate', lock.name], variant.verb, () => revoke(lock), { class: 'danger', 'aria-label': `${variant.verb}: ${lock.name}`, 'data-holders': lock.holders.map((each) => each.fencing_token) });
  }

  async function list({ root, signal }) {
    const search = el('input', { type: 'search', placeholder: 'Part of the name', 'aria-label': `Search ${section} by name`, autocomplete: 'off', spellcheck: 'false' });
    const summary = el('span', { class: 'quiet', role: 'status' });
    const ofHolder = ({ cell, ...column }, index) => ({ ...column, cell: ({ holders }) => (holders.length === 0 ? '–' : [
      cell(holders[0]),
      index === 0 && holders.length > 1 ? el('span', { class: 'quiet' }, ` and ${number(holders.length - 1)} more`) : null,
    ]) });
    const table = rowTable({
      caption,
      columns: [
        { head: variant.one, kind: 'wide', cell: ({ name: id, waiters }) => [
          link(route(section, id), name(id)),
          waiters.length > 0 ? el('small', null, ` ${plural(waiters.length, variant.waiter)}`) : null,
        ] },
        ...columns.map(ofHolder),
        { head: 'Actions', kind: 'last', cell: revokeButton },
      ],
      key: (lock) => lock.name,
      emptyText: variant.empty,
    });
    let locks = [];
    let shown = [];
    const describe = describer(signal, () => table.show(shown));
    const show = () => {
      const text = search.value.trim().toLowerCase();
      const matching = locks.filter((lock) => lock.name.toLowerCase().includes(text));
      shown = matching.slice(0, ROWS_MAX);
      table.show(shown);
      describe(shown.flatMap(({ holders, waiters }) => [...holders.slice(0, 1), ...waiters.slice(0, 1)]));
      summary.textContent = matching.length > shown.length ? `The first ${number(shown.length)} of ${number(matching.length)}.` : '';
    };
    search.addEventListener('input', show);
    await watchRequests({ kind }, signal, (requests) => {
      // The initial state of a watch contains both locks and elections, even if the filter names only one of these
      // kinds.
      locks = byLock(requests.filter((each) => each.kind === kind));
      show();
    });
    root.replaceChildren(el('div', { class: 'tools' }, search, summary), table.node);
  }

  async function one({ parts: [id], root, signal }) {
    const action = el('span');
    const more = el('p', { class: 'quiet' });
    const sessionNames = new Map();
    let lock;
    let events;
    const queue = rowTable({
      caption: `Queue of ${id}`,
      columns: [{ head: 'Place', cell: (request) => request.position }, { ...columns[0], head: 'Session' }, ...columns.slice(1)],
      key: (request) => `${request.session}\n${request.owner}`,
      emptyText: variant.free,
    });
    const history = rowTable({
      caption: `History of ${id}`,
      columns: [
        TIME,
        CHANGE,
        { head: 'Session', quiet: true, cell: ({ value }) => sessionLink(value.session, sessionNames.get(value.session)) },
        ...variant.columns.map((column) => ({ ...column, cell: (event) => column.cell(event.value) })),
        { head: 'Details', kind: 'details', cell: (event) => event.detail && name(event.detail, { class: 'sentence' }) },
        BY,
      ],
      key: eventKey,
      emptyText: 'No recent events.',
    });
    const show = () => {
      const { holders, waiters } = lock;
      const places = [
        ...holders.map((each) => ({ ...each, position: variant.holder.toLowerCase() })),
        ...waiters.map((each, index) => ({ ...each, position: `${number(index + 1)} in the queue` })),
      ];
      places.forEach((each) => sessionNames.set(each.session, each.sessionName));
      queue.show(places.slice(0, ROWS_MAX));
      more.textContent = places.length > ROWS_MAX ? `The first ${number(ROWS_MAX)} of ${number(places.length)}.` : '';
      history.show(events);
      fillIfChanged(action, lock, () => revokeButton(lock));
    };
    const describe = describer(signal, show);
    await watchRequests({ [kind]: id }, signal, async (requests) => {
      ({ events } = await get('v1/events', { [kind]: id, limit: EVENTS_MAX }, signal));
      lock = byLock(requests)[0] ?? { name: id, holders: [], waiters: [] };
      show();
      describe([...lock.holders, ...lock.waiters].slice(0, ROWS_MAX));
    });
    root.replaceChildren(card('Queue', action, queue.node, more), card('History', null, history.node));
  }

  return {
    title: (parts) => [caption, ...parts],
    open: (context) => (context.parts.length > 0 ? one(context) : list(context)),
  };
}

export const locks = pages({
  kind: 'lock',
  section: 'locks',
  caption: 'Locks',
  one: 'Lock',
  holder: 'Holder',
  waiter: 'waiter',
  columns: [{ head: 'Owner', cell: (request) => request.owner && name(request.owner) }, { head: 'Mode', kind: 'minor wide-only', cell: (request) => request.mode }],
  verb: 'Break',
  title: 'Break this lock',
  warning: 'A holder loses the lock without notice and may continue working. Only the fencing token distinguishes it from the next holder.',
  loses: 'loses the lock',
  gains: 'gets the lock',
  nobody: 'Nobody waits, so the lock is free afterwards.',
  empty: 'No locks, or none that match. A lock exists while it has holders or waiters.',
  free: 'Nobody holds this lock or waits for it.',
});

export const elections = pages({
  kind: 'election',
  section: 'elections',
  caption: 'Elections',
  one: 'Election',
  holder: 'Leader',
  waiter: 'candidate',
  columns: [{ head: 'Value', cell: (request) => request.value && name(request.value) }],
  verb: 'Step down',
  title: 'Make the leader step down',
  warning: 'The leader is not notified and may continue working. Only the fencing token distinguishes it from the next leader.',
  loses: 'steps down and is no longer a candidate',
  gains: 'becomes the leader',
  nobody: 'There is no other candidate, so nobody leads afterwards.',
  empty: 'No elections, or none that match. An election exists while it has a leader or candidates.',
  free: 'This election has neither a leader nor candidates.',
});
