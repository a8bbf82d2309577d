// The frame around the pages: routing, the header, the banner and keyboard shortcuts.

import { caller, connection, identify, probe, signOut } from './api.js';
import { cluster, health, leader, noLeaderText, onCluster, pollStatus, refreshHealth, secondsWithoutResponse } from './cluster.js';
import { askForToken } from './dialogs.js';
import { button, clock, el, escaped, fill, fillIfChanged, link, name, number, route } from './dom.js';
import { every, sleep, throttled } from './live.js';
import * as app from './pages/app.js';
import * as apps from './pages/apps.js';
import * as clusterPage from './pages/cluster.js';
import * as documents from './pages/documents.js';
import * as events from './pages/events.js';
import * as hosts from './pages/hosts.js';
import * as instance from './pages/instance.js';
import * as keys from './pages/keys.js';
import { elections, locks } from './pages/locks.js';
import * as overview from './pages/overview.js';
import * as ring from './pages/ring.js';
import * as search from './pages/search.js';
import * as sessions from './pages/sessions.js';
import * as shards from './pages/shards.js';
import * as subscribers from './pages/subscribers.js';

/** Page modules, indexed by the first segment of the route and then by the number of segments that follow: `#/apps/pay`
 *  opens `PAGES.apps[1]`. */
const PAGES = {
  '': [overview],
  apps: [apps, app, instance],
  hosts: [hosts, hosts],
  ring: [ring, ring],
  shards: [shards, shards],
  locks: [locks, locks],
  elections: [elections, elections],
  sessions: [sessions, sessions],
  subscribers: [subscribers, subscribers],
  documents: [documents, documents, documents],
  keys: [keys, keys],
  events: [events],
  cluster: [clusterPage],
  search: [search],
};

const NAV = [
  ['', 'Overview'],
  ['apps', 'Apps'],
  ['hosts', 'Hosts'],
  ['subscribers', 'Dependencies'],
  ['ring', 'Ring'],
  ['shards', 'Shards'],
  ['locks', 'Locks'],
  ['elections', 'Elections'],
  ['sessions', 'Sessions'],
  ['documents', 'Documents'],
  ['keys', 'Keys'],
  ['events', 'Events'],
  ['cluster', 'Cluster'],
];

/** Milliseconds before retrying a page that failed to open. */
const RETRY_AFTER = 2_000;

/** Milliseconds between two retries of a linearizable read, while the dashboard has fallen back to stale reads. */
const PROBE_EVERY = 2_000;

const byId = (id) => document.getElementById(id);
const main = byId('main');
const forever = new AbortController().signal;

/** Aborts all requests and timers of the current page. */
let currentPage = new AbortController();

/** Parses the address after `#/` into its parts and its query. */
function parseAddress() {
  const [path, search] = location.hash.replace(/^#\/?/, '').split(/\?(.*)/s);
  const parts = path.split('/').map((part) => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  });
  return { parts, query: new URLSearchParams(search ?? '') };
}

async function showPage() {
  // Only fragments that begin with `#/` are pages. Ignore others, such as the target of the skip link.
  if (location.hash && !location.hash.startsWith('#/')) return;
  currentPage.abort();
  currentPage = new AbortController();
  const { signal } = currentPage;
  const { parts: [section, ...parts], query } = parseAddress();
  const page = PAGES[section]?.[parts.length];
  showNav(section);
  if (caller.isRejected) {
    document.title = 'Sign in · Roster';
    fill(main, el('h1', null, 'Sign in'), el('p', null, 'This cluster requires a token.'), button('Enter a token', signIn));
    signIn();
    return;
  }
  if (!page) {
    document.title = 'Not found · Roster';
    fill(main, el('h1', null, 'Page not found'), el('p', null, 'Check the address, or choose a page from the menu.'));
    return;
  }
  const titles = page.title(parts);
  document.title = `${titles.map(escaped).reverse().join(' · ')} · Roster`;
  const heading = el('h1', null, breadcrumbs(section, titles, parts));
  const body = el('div', { class: 'body', 'aria-busy': 'true' }, el('p', { class: 'loading' }, 'Loading …'));
  fill(main, heading, body);
  window.scrollTo(0, 0);
  await openPage(page, { parts, query, signal, root: body });
}

/** Opens a page, and retries while its data is not available. */
async function openPage(page, context) {
  const { signal, root } = context;
  try {
    await identify(signal);
    showNav(parseAddress().parts[0]);
    await page.open(context);
  } catch (error) {
    if (signal.aborted) return;
    if (error.code === undefined) console.error(error);
    root.removeAttribute('aria-busy');
    fill(root, errorMessage(error));
    if (error.code === 'no-response' || error.retryable || error.status === 404) {
      await sleep(RETRY_AFTER, signal);
      if (!signal.aborted) openPage(page, context);
    }
  }
  root.removeAttribute('aria-busy');
}

/** Asks for a token, and opens the page again with it. */
async function signIn() {
  if (document.getElementById('field-token')) return;
  if (await askForToken()) showPage();
}

function errorMessage(error) {
  if (error.code === 'forbidden') return missingGrant(error);
  const text = error.code === undefined ? `This page failed: ${error.message}` : error.message;
  return el('div', { class: 'problem', role: 'alert' },
    el('p', null, escaped(text), error.status === 404 ? '. The page opens automatically once it exists.' : '.'),
    button('Try again', showPage));
}

/** Shows which grant the caller is missing, and lists the caller's grants. A grant for one app links to that app. */
function missingGrant(error) {
  const grants = caller.grants.map((grant) => {
    const [level, covered] = grant.split(' ');
    return el('li', null, covered.endsWith('*') ? escaped(grant) : [level, ' ', link(route(level.endsWith('-keys') ? 'keys' : 'apps', covered), name(covered))]);
  });
  return el('div', { class: 'card' },
    el('p', null, el('b', null, 'Not permitted'), `: ${escaped(error.message)}.`),
    grants.length > 0 ? ['Your grants:', el('ul', { class: 'lines' }, grants)] : null,
    button('Use another token', signIn));
}

/** Creates links to the parent pages: `Apps / pay / 10.0.0.1:8719`. */
function breadcrumbs(section, titles, parts) {
  if (parts.length === 0) return titles[0];
  return titles.flatMap((title, index) => {
    const text = index === 0 ? title : name(title);
    const to = `#/${[section, ...parts.slice(0, index)].map(encodeURIComponent).join('/')}`;
    const crumb = index < titles.length - 1 ? el('a', { href: to }, text) : text;
    return index > 0 ? [el('span', { class: 'quiet' }, ' / '), crumb] : [crumb];
  });
}

function showNav(current) {
  fill(byId('nav'),
    NAV.map(([to, text]) => el('a', { href: `#/${to}`, 'aria-current': to === current ? 'page' : null }, text)),
    caller.token && caller.name ? button(`Sign out ${caller.name}`, signOut) : null,
    caller.name === 'anonymous' ? button('Sign in', signIn) : null);
}

function showHealth() {
  const { text, level, reason } = health();
  const { status } = cluster;
  const isSilent = secondsWithoutResponse() !== null;
  const state = [text, level, reason, leader(), status?.term, cluster.self, isSilent];
  fillIfChanged(byId('health'), state, () => [
    el('a', { class: `health health-${level}`, href: '#/cluster', title: escaped(reason) }, text),
    // Hidden from screen readers, which would read it aloud every second.
    isSilent ? el('span', { class: 'quiet since', 'aria-hidden': 'true' }) : null,
    status && !isSilent ? el('span', { class: 'quiet wide-only' }, leaderText()) : null,
  ]);
  const since = document.querySelector('#health .since');
  if (since) since.textContent = `for ${secondsWithoutResponse()} s`;
}

function leaderText() {
  const self = cluster.self ? `this is node ${cluster.self}, ` : '';
  return leader() ? `${self}leader is node ${leader()} in term ${number(cluster.status.term)}` : `${self}no leader`;
}

function showBanner() {
  const banner = byId('banner');
  const { unreachableSince, lastResponseAt, stale } = connection;
  const { status } = cluster;
  const hasNoLeader = status !== null && !leader();
  banner.hidden = !unreachableSince && !stale && !hasNoLeader;
  const nodes = status?.nodes.map(({ id, api }) => ({ id, api })) ?? [];
  fillIfChanged(banner, [unreachableSince, stale, hasNoLeader && noLeaderText(), nodes, location.hash], () => {
    if (unreachableSince) {
      const data = lastResponseAt ? `The data shown is from ${clock(lastResponseAt)}.` : 'There was no response yet.';
      return [el('b', null, 'Connection lost'), `, retrying. ${data}`, linksToOtherNodes(nodes)];
    }
    if (hasNoLeader) return [el('b', null, 'No leader'), `: ${noLeaderText()}.`];
    if (stale) return [el('b', null, 'Stale data'), ': this node cannot serve linearizable reads at the moment, so the data shown may be outdated.'];
    return [];
  });
}

function linksToOtherNodes(nodes) {
  const links = nodes.map(({ id, api }) => linkToNode(id, api)).filter(Boolean);
  return links.length > 0 ? [' Open this page on ', links.flatMap((link, index) => (index > 0 ? [', ', link] : [link])), '.'] : null;
}

/** Creates a link that opens the current page on another node. Returns null if the browser is already using that node,
 *  or if the node's address is invalid. */
function linkToNode(id, api) {
  let base;
  try {
    base = new URL(`${location.protocol}//${api}/ui/`);
  } catch {
    return null;
  }
  if (base.host === location.host || base.pathname !== '/ui/') return null;
  return el('a', { href: `${base}${location.hash}` }, `node ${id} (${base.host})`);
}

const THEMES = ['system', 'light', 'dark'];

function storedTheme() {
  try {
    const theme = localStorage.getItem('roster-theme');
    return THEMES.includes(theme) ? theme : 'system';
  } catch {
    return 'system';
  }
}

function applyTheme(theme) {
  if (theme === 'system') delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = theme;
  const toggle = byId('theme');
  fill(toggle, `Theme: ${theme}`);
  toggle.title = 'Switches between the system, light and dark themes';
}

function nextTheme() {
  const theme = THEMES[(THEMES.indexOf(storedTheme()) + 1) % THEMES.length];
  try {
    localStorage.setItem('roster-theme', theme);
  } catch {
    // Without storage, the theme lasts until the page is reloaded.
  }
  applyTheme(theme);
}

/** Focuses the search field of the page, or else the global one, when `/` is pressed. */
function onKey(event) {
  if (event.key !== '/' || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.closest('input, select, textarea, dialog')) return;
  event.preventDefault();
  const search = [...main.querySelectorAll('input[type=search]')].find((each) => each.checkVisibility()) ?? byId('search');
  search.focus();
  search.select();
}

function start() {
  applyTheme(storedTheme());
  byId('theme').addEventListener('click', nextTheme);
  byId('skip').addEventListener('click', (event) => { event.preventDefault(); main.focus(); });
  byId('find').addEventListener('submit', (event) => {
    event.preventDefault();
    const text = byId('search').value.trim();
    if (text) location.hash = `#/search?q=${encodeURIComponent(text)}`;
  });
  document.addEventListener('keydown', onKey);
  window.addEventListener('hashchange', showPage);
  // When the user leaves the page, browsers may keep it in memory for the back button. Its watch must not occupy one of
  // the six connections that browsers open to a server.
  window.addEventListener('pagehide', () => currentPage.abort());
  window.addEventListener('pageshow', (event) => { if (event.persisted) showPage(); });
  caller.onGrantsStale = showPage;
  const refresh = () => { showHealth(); showBanner(); };
  onCluster(refresh, forever);
  connection.listeners.add(refresh);
  every(1_000, () => { refreshHealth(); refresh(); }, forever);
  // After a linearizable read has failed, `connection.stale` is set and pages use only stale reads. So `probe` retries
  // a linearizable read periodically, which clears the flag once there is a leader again.
  every(PROBE_EVERY, throttled(async () => { if (connection.stale) await probe(forever); }, 0, forever), forever);
  pollStatus(forever);
  showPage();
  refresh();
}

start();
