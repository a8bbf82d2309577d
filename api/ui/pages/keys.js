// Pages for the key-value store: the keys with a prefix, and one key with its value.

import { get, mayUseKey, path, putBytes, remove, revisionOf } from '../api.js';
import { confirm, onlyWith } from '../dialogs.js';
import { button, card, el, empty, escaped, fillIfChanged, link, name, number, plural, route, showRevision, stat, time } from '../dom.js';
import { throttled, watch } from '../live.js';
import { ROWS_MAX, sessionLink } from '../requests.js';
import { rowTable } from '../table.js';

/** Minimum milliseconds between two reads. A key may change many times a second. */
const READ_PAUSE = 500;

export function title(parts) {
  return ['Keys', ...parts];
}

export function open(context) {
  return context.parts.length > 0 ? openKey(context) : listKeys(context);
}

const COLUMNS = [
  { head: 'Key', kind: 'wide', cell: ({ key }) => link(route('keys', key), name(key)) },
  { head: 'Bytes', kind: 'number', cell: ({ size }) => number(size) },
  { head: 'Holder', cell: ({ session }) => session && sessionLink(session) },
  { head: 'By', kind: 'minor', cell: ({ by }) => by && name(by) },
  { head: 'Changed', kind: 'number', cell: (entry) => time(entry.changed_at) },
];

async function listKeys({ root, signal, query }) {
  const prefix = el('input', { type: 'search', class: 'long', value: query.get('prefix') ?? '', placeholder: 'Beginning of the name', 'aria-label': 'Prefix of the keys', autocomplete: 'off', spellcheck: 'false' });
  const summary = el('span', { class: 'quiet', role: 'status' });
  const table = rowTable({
    caption: 'Keys',
    columns: COLUMNS,
    key: (entry) => entry.key,
    emptyText: ['No keys, or none with this prefix. Write one with ', el('code', null, 'roster kv put'), '.'],
  });
  const read = async () => {
    const response = await get('v1/keys', { prefix: prefix.value, values: 'false', limit: ROWS_MAX }, signal);
    table.show(response.keys);
    summary.textContent = response.next_cursor ? `The first ${number(ROWS_MAX)} keys; enter a prefix to see others.` : plural(response.keys.length, 'key');
    return revisionOf(response);
  };
  // The caller may have no grant for the prefix that it has typed.
  const refresh = throttled(() => read().catch((error) => {
    table.show([]);
    summary.textContent = escaped(error.message);
  }), READ_PAUSE, signal);
  const from = await read();
  prefix.addEventListener('input', refresh);
  const create = button('New key', async () => { if (await edit(prefix.value)) refresh(); });
  root.replaceChildren(el('div', { class: 'tools' }, prefix, create, summary), table.node);
  watch({ kind: 'key' }, from, { signal, onEvents: refresh, onCompacted: read });
}

async function openKey({ parts: [key], root, signal }) {
  const box = el('div');
  const read = async () => {
    // Unlike a missing key, an empty list has a revision from which to watch.
    const response = await get('v1/keys', { prefix: key, limit: 1 }, signal);
    const entry = response.keys.find((each) => each.key === key);
    fillIfChanged(box, entry?.revision ?? null, () => (entry ? showKey(entry, read) : empty('This key does not exist. The page updates when it is written.')));
    return revisionOf(response);
  };
  const from = await read();
  root.replaceChildren(box);
  watch({ key }, from, { signal, onEvents: throttled(read, READ_PAUSE, signal), onCompacted: read });
}

/** Returns a value as text, or null if it is not UTF-8. */
function textOf(base64) {
  const bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

function showKey(entry, onChange) {
  const text = textOf(entry.value);
  const action = (label, dialog, props) => {
    const denied = !mayUseKey('write-keys', entry.key) && { disabled: true, title: `${label}: ${onlyWith('write-keys', entry.key)}` };
    return button(label, async () => { if (await dialog()) onChange(); }, { ...props, ...denied, 'data-revision': entry.revision });
  };
  // A text area would turn carriage returns into line feeds.
  const isEditable = text !== null && !text.includes('\r');
  return [
    card('Key', [isEditable && action('Edit', () => edit(entry.key, entry, text)), action('Delete', () => deleteKey(entry), { class: 'danger' })],
      el('dl', { class: 'stats' },
        stat('Bytes', number(entry.size)),
        stat('Holder', entry.session ? sessionLink(entry.session) : '–'),
        entry.session && stat('Fencing token', showRevision(entry.fencing_token)),
        stat('Flags', entry.flags),
        stat('Changed', time(entry.changed_at), entry.by && ['by ', name(entry.by)]),
        stat('Revision', showRevision(entry.revision)))),
    card(text === null ? 'Value, in base64' : 'Value', null,
      el('pre', { class: 'raw', tabindex: '0', 'aria-label': 'Value' }, (text ?? entry.value).replace(/[^\n\t]+/g, escaped))),
  ];
}

/** Returns the header that makes a write fail if `entry` has changed since it was shown. */
function unchanged(entry) {
  return entry ? { 'If-Match': `"r${entry.revision}"` } : { 'If-None-Match': '*' };
}

/** Asks for the new value of `entry`, or without one for a new key that begins with `key`. */
function edit(key, entry, text = '') {
  return confirm({
    title: entry ? 'Edit this key' : 'Create a key',
    subject: entry && name(key),
    fields: [
      !entry && { id: 'key', label: 'Key', required: true, value: key },
      { id: 'value', label: 'Value', type: 'textarea', value: text },
    ].filter(Boolean),
    verb: 'Save',
    run: (values) => putBytes(path`v1/keys/${values.key ?? key}`, { flags: entry?.flags }, values.value, unchanged(entry)),
  });
}

function deleteKey(entry) {
  return confirm({
    title: 'Delete this key',
    subject: name(entry.key),
    text: entry.session ? 'A session holds this key. Its process may continue working, while another one acquires the key.' : null,
    fields: [],
    verb: 'Delete',
    danger: true,
    run: () => remove(path`v1/keys/${entry.key}`, null, unchanged(entry)),
  });
}
