// The Events page: lists past events, newest first, and adds new ones live.

import { caller, get, may, revisionOf } from '../api.js';
import { button, el, escaped, fill, plural, showRevision, time } from '../dom.js';
import { EVENT_COLUMNS, authorOf, eventKey, merge } from '../events.js';
import { throttled, watch } from '../live.js';
import { rowTable } from '../table.js';

const PAGE_SIZE = 100;

/** Milliseconds before the events are read again if the node did not respond. */
const RETRY = 3_000;

/** Number of events per request when they are filtered in the browser rather than by the node. */
const STEP = 2_000;

/** Timeout of a history search, in milliseconds. After a timeout, the user can choose to continue the search. */
const SEARCH_MAX = 3_000;

/** Maximum number of events in memory. */
const EVENTS_MAX = 5_000;

/** Maximum number of apps named in a request. */
const APPS_MAX = 100;

/** The event kinds that are shown if the user selects no kind. Shard events are omitted: for a shard that represents an
 *  instance, they would repeat that instance's events. */
const KINDS = ['instance', 'app', 'document', 'ring', 'worker', 'handover', 'lock', 'election', 'alarm'];

const REASONS = ['expired', 'deregistered', 'health', 'operator', 'revoked', 'replaced', 'released', 'worker-left', 'evicted', 'recovered'];

export function title() {
  return ['Events'];
}

function choice(label, anyText, values, selected) {
  const box = el('select', { 'aria-label': label }, el('option', { value: '' }, anyText), values.map((each) => el('option', { value: each }, each)));
  box.value = values.includes(selected) ? selected : '';
  return box;
}

export async function open({ root, signal, query }) {
  const field = (id, label, placeholder) => el('input', { type: 'search', value: query.get(id) ?? '', placeholder, 'aria-label': label, autocomplete: 'off', spellcheck: 'false' });
  const app = field('app', 'Events of apps with this text in their names', may('read') ? 'Part of the app' : 'App (full name)');
  const instance = field('instance', 'Events of instances with this text in their ids', 'Part of the instance');
  const by = field('by', 'Changes made with tokens with this text in their names', 'By token');
  const until = field('until', 'Until this revision or time', 'Until: revision or time');
  const kind = choice('Kind', 'all kinds', [...KINDS, ...(may('admin') ? ['token'] : []), 'shard'], query.get('kind'));
  const reason = choice('Reason', 'any reason', REASONS, query.get('reason'));
  const live = el('button', { type: 'button', 'aria-pressed': 'true' }, 'Live');
  const table = rowTable({ caption: 'Events', columns: EVENT_COLUMNS, key: eventKey, emptyText: 'No matching events found.' });
  const older = button('Older', () => readOlder());
  const summary = el('p', { class: 'quiet', role: 'status' });
  let events = [];
  /** New events that are not in the table yet, oldest first. */
  let pending = [];
  let cursor = null;
  let currentWatch = new AbortController();
  /** The filter that the node applies. */
  let filter = {};

  /** Returns whether the app field holds an exact name rather than a substring. That is the case if the name came from
   *  a link, or if the caller is not permitted to search all apps. */
  const isFullName = () => !may('read') || app.value === query.get('app');
  const includes = (text, part) => String(text ?? '').toLowerCase().includes(part.value.trim().toLowerCase());
  const matches = (event) => (isFullName() || includes(event.app ?? event.id, app))
    && (!instance.value || (['instance', 'shard'].includes(event.kind) && includes(event.id, instance)))
    && (!reason.value || event.reason === reason.value)
    && includes(authorOf(event), by);

  /** Builds the event filter that is sent to the node. The node accepts only exact app names, so a substring is first
   *  resolved to the names of the matching apps. */
  const prepare = async () => {
    const text = app.value.trim();
    const kinds = kind.value ? [kind.value] : instance.value ? ['instance'] : KINDS;
    filter = { app: text && isFullName() ? [text] : [], kind: kinds };
    if (!text || isFullName()) return;
    const { apps, next_cursor: more } = await get('v1/apps', { q: text, limit: APPS_MAX }, signal);
    // Filter by the typed text too, since it may be the full name of a deleted app. If too many apps match, leave
    // `filter.app` empty: the node then sends the events of all apps, and `matches` filters them in the browser.
    if (!more && apps.length > 0) filter.app = [...new Set([text, ...apps.map((each) => each.app)])];
  };
  /** Reads events until a page is full, the history ends, or `SEARCH_MAX` has passed. */
  const readPage = async (from) => {
    const startedAt = Date.now();
    const page = { events: [], next_cursor: from };
    do {
      const isSearch = instance.value || by.value || (app.value && filter.app.length === 0);
      const response = await get('v1/events', { ...filter, reason: reason.value, until: until.value.trim(), limit: isSearch ? STEP : PAGE_SIZE, cursor: page.next_cursor }, signal);
      page.revision ??= revisionOf(response);
      page.searchedTo = response.events.at(-1)?.time ?? page.searchedTo;
      Object.assign(page, response, { events: page.events.concat(response.events.filter(matches)) });
    } while (page.next_cursor && page.events.length < PAGE_SIZE && Date.now() - startedAt < SEARCH_MAX);
    return page;
  };
  const showSummary = ({ covered, first_revision: begin, searchedTo, events: found } = {}) => {
    const first = covered?.[0]?.[0];
    const gaps = covered?.length > 1 ? ' Some events in between are missing on this node.' : '';
    fill(summary, `${plural(events.length, 'event')}.`, cursor === null && first > begin ? [' The history of this node starts at revision ', showRevision(first), '.'] : '', gaps,
      cursor && found?.length < PAGE_SIZE && searchedTo ? [' Searched back to ', time(searchedTo), '.'] : '',
      pending.length > 0 ? ` ${plural(pending.length, 'new event')} not shown.` : '');
    older.hidden = cursor === null || events.length >= EVENTS_MAX;
  };
  const read = async () => {
    const response = await readPage(null);
    [events, pending, cursor] = [response.events, [], response.next_cursor];
    table.show(events);
    table.node.hidden = false;
    showSummary(response);
    return response.revision;
  };
  async function readOlder() {
    older.disabled = true;
    try {
      const response = await readPage(cursor);
      events = events.concat(response.events);
      cursor = response.next_cursor;
      table.show(events);
      showSummary(response);
    } finally {
      older.disabled = false;
    }
  }
  const showPending = throttled(() => {
    if (live.getAttribute('aria-pressed') === 'true') {
      events = merge(pending, events, Math.max(PAGE_SIZE, events.length));
      pending = [];
      table.show(events);
    }
    showSummary();
  }, 400, signal);
  const restart = async () => {
    currentWatch.abort();
    currentWatch = new AbortController();
    const either = AbortSignal.any([signal, currentWatch.signal]);
    let from;
    try {
      await prepare();
      from = await read();
    } catch (error) {
      if (signal.aborted) return;
      table.node.hidden = older.hidden = true;
      fill(summary, escaped(error.message), error.code === 'forbidden' && !app.value ? '. Or enter the name of an app that you may read.' : '.');
      if (error.code === 'no-response' || error.retryable) setTimeout(onFilter, RETRY);
      return;
    }
    // Do not watch for new events if the user has limited the list with the "Until" field.
    if (until.value.trim()) return;
    watch(filter, from, {
      signal: either,
      onEvents: (newer) => { pending = pending.concat(newer.filter(matches)).slice(-EVENTS_MAX); showPending(); },
      onCompacted: read,
    });
  };
  live.addEventListener('click', () => {
    const isLive = live.getAttribute('aria-pressed') !== 'true';
    live.setAttribute('aria-pressed', String(isLive));
    fill(live, isLive ? 'Live' : 'Paused');
    showPending();
  });
  const onFilter = throttled(restart, 400, signal);
  [app, instance, by].forEach((each) => each.addEventListener('input', onFilter));
  [kind, reason, until].forEach((each) => each.addEventListener('change', onFilter));
  await restart();
  // Hide the "By token" filter if the user has no token. The cluster then requires none, so events name no tokens.
  by.hidden = !caller.token;
  root.replaceChildren(el('div', { class: 'tools' }, app, instance, kind, reason, by, until, live), summary, table.node, older);
}
