// The table of the cluster's tokens, with dialogs to create and revoke them.

import { caller, get, path, put, remove } from './api.js';
import { confirm } from './dialogs.js';
import { button, el, escaped, name, plural, time } from './dom.js';
import { rowTable } from './table.js';

/** Returns one line for each of a token's secrets; a rotated token can have several. */
function lines(secrets, render) {
  return secrets.map((secret) => el('div', null, render(secret)));
}

/** Creates a table of tokens. `onChange` is called after a change. */
export function tokenTable(onChange) {
  const revoke = (token) => button('Revoke', async () => { if (await revokeToken(token)) onChange(); }, {
    class: 'danger', 'aria-label': `Revoke ${token.name}`,
  });
  return rowTable({
    caption: 'Tokens',
    columns: [
      { head: 'Name', cell: (token) => [el('b', null, name(token.name)), token.name === caller.name ? el('span', { class: 'quiet' }, ' this page') : null] },
      { head: 'Grants', kind: 'wide', cell: (token) => token.grants.map((grant) => el('span', { class: 'tag' }, name(grant))) },
      { head: 'Note', cell: (token) => name(token.note) },
      { head: 'Created', cell: (token) => lines(token.secrets, (secret) => time(secret.created_at)) },
      { head: 'Expires', cell: (token) => lines(token.secrets, (secret) => (secret.expires_at ? time(secret.expires_at) : 'never')) },
      { head: 'Actions', kind: 'last', cell: revoke },
    ],
    key: (token) => token.name,
    emptyText: 'No tokens.',
  });
}

/** Maximum number of objects of one kind that the dialog for revoking a token names. */
const NAMED_MAX = 5;

/** Describes what happens to a token's objects of one kind. Returns null if it has none. */
function effect(what, { count, names }, noun) {
  const named = names.slice(0, NAMED_MAX).map((each, index) => [index > 0 ? ', ' : '', name(each)]);
  return count > 0 ? el('li', null, `${what}: ${plural(count, noun)} (`, named, count > NAMED_MAX ? ', …)' : ')') : null;
}

function revokeToken(token) {
  return confirm({
    title: 'Revoke this token',
    subject: name(token.name),
    text: 'Its requests are rejected, and its watches and sessions end immediately.',
    preview: async () => {
      const { tokens } = await get('v1/tokens');
      const { dry_run: effects } = await remove(path`v1/tokens/${token.name}`, { dry_run: true });
      // Find the usable admin tokens: those with an unexpired secret, and the token `anonymous`, which applies to
      // requests without a token.
      const admins = tokens.filter((each) => each.grants.includes('admin *') && (each.secrets.length > 0 || each.name === 'anonymous'));
      return el('ul', null,
        el('li', null, 'Lost grants: ', token.grants.map(escaped).join(', ') || 'none'),
        effect('Removed', effects.removed_instances, 'instance'),
        effect('Withdrawn', effects.locks, 'lock request'),
        effects.held_keys > 0 && el('li', null, `No longer held: ${plural(effects.held_keys, 'key')}`),
        effect('Kept, unless you remove them below', effects.kept_instances, 'persistent instance'),
        effect('Released to the next token that runs an agent there', effects.hosts, 'host'),
        token.name === caller.name ? el('li', null, el('b', null, 'This page uses the token, and will ask for another one.')) : null,
        admins.length === 1 && admins[0].name === token.name
          ? el('li', null, el('b', null, 'No other token may manage tokens. Afterwards, tokens can only be managed through the admin socket of a node.'))
          : null);
    },
    fields: [{ id: 'delete_persistent', type: 'checkbox', label: 'Also remove its persistent instances' }],
    verb: 'Revoke',
    danger: true,
    run: (parameters) => remove(path`v1/tokens/${token.name}`, parameters),
  });
}

/** Generates a token in the browser. Only the token's SHA-256 hash is sent to the cluster. */
export async function createToken() {
  let text;
  const created = await confirm({
    title: 'Create a token',
    text: 'The token is shown once, in the next step. The cluster stores only its SHA-256.',
    fields: [
      { id: 'name', label: 'Name', required: true, pattern: '[a-z0-9\\-]{1,40}', title: 'Up to 40 lower-case letters, digits and hyphens', hint: 'Recorded with every change that is made with the token.' },
      { id: 'grants', label: 'Grants', required: true, hint: 'Separated by commas: read, join, operate, admin, read-keys or write-keys, and a name, a name prefix followed by *, or just *. Example: join pay-*, read *' },
      { id: 'expires', label: 'Expires after', hint: 'A duration such as 12h or 90d. Without it, the token is valid until it is revoked.' },
      { id: 'note', label: 'Note', hint: 'For other administrators.' },
    ],
    verb: 'Create',
    run: async ({ name: id, grants, expires, note }) => {
      const secret = btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(32))));
      text = `rst_${id}_${secret.replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '')}`;
      const digest = new Uint8Array(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(text)));
      await put(path`v1/tokens/${id}`, {
        grants: grants.split(',').map((grant) => grant.trim()),
        sha256: Array.from(digest, (byte) => byte.toString(16).padStart(2, '0')).join(''),
        note,
        ...(expires && { expires }),
      }, { 'If-None-Match': '*' });
    },
  });
  if (!created) return false;
  await confirm({
    title: 'The token was created',
    // Make the token's text focusable, so that it gets the dialog's initial focus instead of a button. Otherwise an
    // accidental second Enter would close the dialog, and the token would be lost.
    subject: el('code', { id: 'new-token', tabindex: '0' }, text),
    text: 'Copy it now: it cannot be shown again.',
    fields: [],
    cancel: 'Close',
    verb: 'Copy and close',
    run: () => navigator.clipboard.writeText(text),
  });
  return true;
}

/** Creates a button that calls `createToken`. That function needs SHA-256, which browsers only provide to pages served
 *  over HTTPS or from localhost. On other pages, returns a hint instead of the button. */
export function createButton(onChange) {
  if (!crypto.subtle) {
    return el('p', { class: 'quiet' }, 'This page can create tokens only over HTTPS or on localhost. ', el('code', null, 'roster token create'), ' works everywhere.');
  }
  return button('Create a token', async () => { if (await createToken()) onChange(); });
}
