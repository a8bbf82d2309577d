// Pages for the documents of apps: a list, and an editor that shows a diff before saving. Earlier versions come from
// the event history.

import { get, may, path, put, remove, revisionOf, textOf } from '../api.js';
import { changeButton, confirm } from '../dialogs.js';
import { button, card, clock, el, escaped, fill, link, name, number, plural, route, showRevision, time } from '../dom.js';
import { throttled, watch } from '../live.js';
import { compare, indent, member, members } from '../json.js';
import { rowTable } from '../table.js';

/** Maximum number of events per request to the event history. */
const EVENTS_MAX = 100;
/** Number of earlier document versions to load before the user has to ask for more. */
const VERSIONS_MAX = 20;

/** Number of unchanged lines that a diff shows around each change. */
const CONTEXT = 3;
/** Maximum number of lines that a diff shows. */
const LINES_MAX = 2_000;

export function title(parts) {
  return ['Documents', ...parts];
}

export function open(context) {
  return [openRecent, openApp, openDocument][context.parts.length](context);
}

const COLUMNS = [
  { head: 'Document', kind: 'wide', cell: (document) => link(route('documents', document.app, document.name), name(document.name)) },
  { head: 'Changed', cell: (document) => time(document.changed_at) },
  { head: 'By', cell: (document) => name(document.by) },
];

/** Creates a form with one text field. Submitting it opens the page at the address `to(text)`. */
function opener(label, verb, to) {
  const field = el('input', { type: 'text', required: true, placeholder: label, 'aria-label': label, autocomplete: 'off', spellcheck: 'false' });
  const submit = (event) => { event.preventDefault(); location.hash = to(field.value.trim()); };
  return el('form', { class: 'tools', on: { submit } }, field, el('button', { type: 'submit' }, verb));
}

/** Lists the most recently changed documents of all apps. */
async function openRecent({ root, signal }) {
  const table = rowTable({
    caption: 'Documents changed last',
    columns: [{ head: 'App', cell: ({ app }) => link(route('documents', app), name(app)) }, ...COLUMNS],
    key: (document) => `${document.app}\n${document.name}`,
    emptyText: 'No recent changes of documents.',
  });
  const read = async () => {
    const response = await get('v1/events', { kind: 'document', limit: EVENTS_MAX }, signal);
    const newest = new Map();
    for (const { app, id, time: at, by, value } of response.events) {
      const key = `${app}\n${id}`;
      if (!newest.has(key)) newest.set(key, { app, name: id, changed_at: at, by: value?.by ?? by ?? '' });
    }
    table.show([...newest.values()]);
    return revisionOf(response);
  };
  const from = await read();
  root.replaceChildren(opener('App (full name)', 'Show its documents', (app) => route('documents', app)), card('Changed last', null, table.node));
  watch({ kind: 'document' }, from, { signal, onEvents: throttled(read, 700, signal), onCompacted: read });
}

async function openApp({ parts: [app], root, signal }) {
  const table = rowTable({
    caption: `Documents of ${app}`,
    columns: [...COLUMNS, { head: 'Revision', kind: 'number minor', cell: (document) => showRevision(document.revision) }],
    key: (document) => document.name,
    emptyText: 'This app has no documents.',
  });
  const read = async () => {
    let documents = [];
    let response;
    do {
      response = await get(path`v1/apps/${app}/documents`, { cursor: response?.next_cursor }, signal);
      documents = documents.concat(response.documents);
    } while (response.next_cursor);
    table.show(documents);
    return response.revision;
  };
  const from = await read();
  root.replaceChildren(
    el('div', { class: 'tools' }, may('operate', app) ? opener('Name of a new document', 'Create', (id) => route('documents', app, id)) : null, link(route('apps', app), 'Instances of the app')),
    table.node);
  watch({ app, kind: 'document' }, from, { signal, onEvents: throttled(read, 700, signal), onCompacted: read });
}

/** Shows a diff of two strings, with a few lines of context around each change. */
function difference(older, newer) {
  const lines = compare(older, newer);
  const isShown = lines.map(() => false);
  lines.forEach(([sign], at) => { if (sign !== ' ') isShown.fill(true, Math.max(0, at - CONTEXT), at + CONTEXT + 1); });
  const shown = lines.flatMap(([sign, line], at) => {
    if (!isShown[at]) return at > 0 && !isShown[at - 1] ? [] : [el('span', { class: 'quiet' }, '…\n')];
    const kind = { '-': 'removed', '+': 'added' }[sign];
    return [el('span', { class: kind }, `${sign} ${escaped(line)}\n`)];
  });
  const added = lines.filter(([sign]) => sign === '+').length;
  const removed = lines.filter(([sign]) => sign === '-').length;
  if (added + removed === 0) return el('p', null, 'No difference.');
  return [
    el('p', null, `${plural(added, 'line')} added, ${number(removed)} removed:`),
    el('pre', { class: 'raw difference', tabindex: '0', 'aria-label': 'Difference' }, shown.slice(0, LINES_MAX)),
    shown.length > LINES_MAX ? el('p', null, `${plural(shown.length - LINES_MAX, 'more line')} not shown.`) : null,
  ];
}

/** Placeholder version for a document that does not exist. */
const MISSING = { revision: null, text: '' };

/** Unsaved drafts by API path, each with the version on which it is based. Drafts survive while the user visits other
 *  pages. */
const drafts = new Map();

window.addEventListener('beforeunload', (event) => { if (drafts.size > 0) event.preventDefault(); });

async function openDocument({ parts: [app, id], root, signal }) {
  const to = path`v1/apps/${app}/documents/${id}`;
  const mayChange = may('operate', app);
  const status = el('p', { class: 'quiet', role: 'status' });
  const problem = el('p', { class: 'problem', role: 'alert', hidden: true });
  const editor = el('textarea', { 'aria-label': `Text of ${id}`, spellcheck: 'false', readonly: !mayChange, rows: 18, on: { input: () => { problem.hidden = true; showStatus(); } } });
  /**
   * The document's latest version on the server. The editor's text may be based on an older version, which is stored
   * in `edited`.
   */
  let newest = MISSING;
  let edited = drafts.get(to)?.edited ?? MISSING;
  editor.value = drafts.get(to)?.text ?? '';

  const read = async () => {
    const response = await get(to, null, signal).catch((error) => {
      if (error.code !== 'unknown-document') throw error;
      return null;
    });
    newest = response ? { ...response, text: indent(member(textOf(response), 'value')) } : MISSING;
    if (editor.value === edited.text) {
      edited = newest;
      editor.value = newest.text;
    }
    showStatus();
  };

  const lastChange = () => (newest.revision === null ? 'it was deleted' : `${escaped(newest.by)} changed it at ${clock(newest.changed_at)}`);

  function showStatus() {
    if (editor.value === edited.text) drafts.delete(to);
    else drafts.set(to, { text: editor.value, edited });
    const isBehind = newest.revision !== edited.revision && editor.value !== newest.text;
    status.className = isBehind ? 'warning' : 'quiet';
    if (isBehind) fill(status, el('b', null, 'Changed while you were editing'), `: ${lastChange()}. Your text is kept. Review the difference from the newest version before you save.`);
    else if (newest.revision === null) fill(status, 'This document does not exist. Saving creates it.');
    else fill(status, 'Changed ', time(newest.changed_at), ' by ', name(newest.by), ', revision ', showRevision(newest.revision), '.');
    discard.disabled = editor.value === newest.text;
    deletion.hidden = newest.revision === null;
  }

  /**
   * Shows how `text` differs from the newest version, and saves it if the user confirms. The save fails if somebody
   * else has changed the document meanwhile.
   */
  async function review(text, dialogOptions) {
    const base = newest;
    const isSaved = await confirm({
      subject: [name(app), ' / ', name(id)],
      preview: async () => difference(base.text, indent(text)),
      fields: [],
      grant: ['operate', app],
      ...dialogOptions,
      run: () => guarded(() => put(to, new Blob([text]), base.revision === null ? { 'If-None-Match': '*' } : { 'If-Match': `"r${base.revision}"` })),
    });
    if (!isSaved) return;
    if (editor.value === text) editor.value = edited.text;
    await readAll();
  }

  /** Calls `change`, which writes the document. If someone else has modified the document in the meantime, reloads it
   *  and throws an error that describes the conflict. */
  async function guarded(change) {
    try {
      await change();
    } catch (error) {
      if (!['precondition-failed', 'document-exists', 'unknown-document'].includes(error.code)) throw error;
      await read();
      throw new Error(`${lastChange()}, after this difference was shown. Nothing was saved and your text is kept. Cancel, and review the new difference`);
    }
  }

  function save() {
    try {
      JSON.parse(editor.value);
    } catch (error) {
      fill(problem, `This is not valid JSON: ${escaped(error.message)}.`);
      problem.hidden = false;
      editor.focus();
      return;
    }
    review(editor.value, { title: 'Save this document', verb: 'Save' });
  }

  async function removeDocument() {
    const base = newest;
    const isRemoved = await confirm({
      title: 'Delete this document',
      subject: [name(app), ' / ', name(id)],
      text: 'Its readers lose it immediately. It can be restored from its earlier versions, as long as the event history retains them.',
      fields: [],
      verb: 'Delete',
      danger: true,
      run: () => guarded(() => remove(to, null, { 'If-Match': `"r${base.revision}"` })),
    });
    if (isRemoved) await readAll();
  }

  const discard = button('Discard changes', () => { edited = newest; editor.value = newest.text; problem.hidden = true; showStatus(); });
  const deletion = changeButton(['operate', app], 'Delete', removeDocument, { class: 'danger' });
  const versions = versionTable(app, id, signal, (version) => review(version.text, { title: `Version of ${clock(version.time)}`, verb: 'Restore this version' }));
  const readAll = () => Promise.all([read(), versions.read()]);
  const [, from] = await readAll();
  root.replaceChildren(
    card('Text', link(route('documents', app), 'Documents of the app'), status, editor, problem,
      el('div', { class: 'tools' }, changeButton(['operate', app], 'Review and save', save, { class: 'primary' }), discard, deletion)),
    card('Earlier versions', null, versions.node));
  watch({ app, kind: 'document', id }, from, { signal, onEvents: throttled(readAll, 300, signal), onCompacted: async () => (await readAll())[1] });
}

/** Creates a table of a document's versions, read from the event history. */
function versionTable(app, id, signal, onCompare) {
  const table = rowTable({
    caption: `Versions of ${id}`,
    columns: [
      { head: 'Changed', cell: (version) => time(version.time) },
      { head: 'By', cell: (version) => name(version.by) },
      { head: 'Revision', kind: 'number minor', cell: (version) => showRevision(version.revision) },
      { head: 'Size', kind: 'number', cell: ({ text }) => (text === null ? 'deleted' : plural(text.split('\n').length, 'line')) },
      { head: 'Actions', kind: 'last', cell: (version) => (version.text === null ? null : button('Compare', () => onCompare(version), { 'aria-label': `Compare the version of ${clock(version.time)}` })) },
    ],
    key: (version) => version.revision,
    emptyText: 'No versions in the history of this node.',
  });
  const older = button('Older', () => load(versions, cursor));
  let versions;
  let cursor;

  /** Appends older versions to the list `loaded`. Reads the event history, starting at the cursor `from`. */
  async function load(loaded, from) {
    let found = loaded;
    let next = from;
    let response;
    do {
      response = await get('v1/events', { app, kind: 'document', limit: EVENTS_MAX, cursor: next }, signal);
      next = response.next_cursor;
      const sources = members(member(textOf(response), 'events'));
      found = found.concat(response.events.flatMap((event, at) => (event.id === id ? [versionOf(event, sources[at])] : [])));
    } while (next && found.length < loaded.length + VERSIONS_MAX);
    [versions, cursor] = [found, next];
    table.show(versions);
    older.hidden = cursor === null;
    return revisionOf(response);
  }

  return { node: el('div', null, table.node, older), read: () => load([], null) };
}

function versionOf({ revision, time: at, by, value, event }, json) {
  const text = event === 'put' ? indent(member(member(json, 'value'), 'value')) : null;
  return { revision, time: at, by: value?.by ?? by ?? '', text };
}
