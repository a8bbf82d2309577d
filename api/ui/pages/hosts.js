// Hosts: the machines on which agents run, each with its agents and instances.

import { get, may, path, putWith, remove } from '../api.js';
import { FORCE, REASON, actionMenu, changeButton, confirm, healthyLeft, list, onlyWith } from '../dialogs.js';
import { addressOf, card, checkList, el, empty, failingChecks, fillIfChanged, link, name, number, plural, route, stat, state, stateCounts, time } from '../dom.js';
import { removalText } from '../events.js';
import { cacheTtl, readHosts } from '../hosts.js';
import { every, throttled } from '../live.js';
import { readInstanceEvents, total } from '../problems.js';
import { sessionLink } from '../requests.js';
import { sortedTable } from '../table.js';
import { ORDER } from './app.js';

/** Milliseconds between two polls. The host pages have to poll, because watches do not report hosts. */
const READ_EVERY = 2_000;

/** Number of recent events to search when looking for the instances that ran on a host that no longer exists. */
const EVENTS_MAX = 5_000;

/** Host states in the order in which rows are sorted: states that need attention come first. */
const HOST_STATES = ['suspect', 'absent', 'draining', 'up'];

export function title(parts) {
  return ['Hosts', ...parts];
}

export function open(context) {
  if (!may('read')) return context.root.replaceChildren(empty(`Shown ${onlyWith('read')}.`));
  return context.parts.length > 0 ? openHost(context) : listHosts(context);
}

/** Returns a host's sort key. Hosts that need more attention have lower keys. */
function rank({ state: value, is_ambiguous: isAmbiguous, counts }) {
  return 2 * (isAmbiguous ? 0 : HOST_STATES.indexOf(value)) + (counts.unhealthy > 0 ? 0 : 1);
}

function stateCell(host) {
  return [
    state(host.state),
    host.is_ambiguous ? el('span', { class: 'override app-problem' }, 'several machines use this name') : null,
    host.drained?.reason ? el('span', { class: 'override' }, name(host.drained.reason, { class: 'sentence' })) : null,
  ];
}

const count = (each) => ({ counts }) => el('span', { class: counts[each] > 0 ? `count count-${each}` : 'quiet' }, number(counts[each]));

const HOST_COLUMNS = [
  { head: 'Host', kind: 'wide', sort: (host) => host.host, cell: (host) => link(route('hosts', host.host), name(host.host)) },
  { head: 'State', kind: 'status', sort: (host) => String(rank(host)), cell: stateCell },
  { head: 'Address', sort: (host) => host.address, cell: (host) => name(host.address) },
  { head: 'Zone', kind: 'minor wide-only', sort: (host) => host.zone, cell: (host) => name(host.zone) },
  { head: 'Version', kind: 'minor wide-only', sort: (host) => host.version, cell: (host) => name(host.version) },
  { head: 'Agents', kind: 'number minor wide-only', sort: (host) => host.agent_count, cell: (host) => number(host.agent_count) },
  { head: 'Instances', kind: 'number', sort: (host) => total(host.counts), cell: (host) => number(total(host.counts)) },
  { head: 'Up', kind: 'number', sort: (host) => host.counts.up, cell: count('up') },
  { head: 'Unhealthy', kind: 'number minor', sort: (host) => host.counts.unhealthy, cell: count('unhealthy') },
];

async function listHosts({ root, signal, query }) {
  const search = el('input', { type: 'search', class: 'long', value: query.get('q') ?? '', placeholder: 'Part of the name, address, zone or version', 'aria-label': 'Search hosts', autocomplete: 'off', spellcheck: 'false' });
  const states = el('select', { 'aria-label': 'State' }, el('option', { value: '' }, 'any state'), HOST_STATES.map((each) => el('option', { value: each }, each)));
  const summary = el('span', { class: 'quiet', role: 'status' });
  const table = sortedTable({
    caption: 'Hosts',
    columns: HOST_COLUMNS,
    key: (host) => host.host,
    emptyText: ['No host, or none that matches. A host is a machine on which ', el('code', null, 'roster agent'), ' or ', el('code', null, 'roster run'), ' runs.'],
  });
  let hosts = [];
  let readAt = 0;
  const show = (isUpdate) => {
    const text = search.value.trim().toLowerCase();
    const hasText = (host) => [host.host, host.address, host.zone, host.version].some((each) => each.toLowerCase().includes(text));
    const wanted = hosts.filter((host) => (!states.value || host.state === states.value) && hasText(host));
    table.show(wanted, isUpdate);
    fillIfChanged(summary, [wanted.length, hosts.length], () => [wanted.length < hosts.length && `${number(wanted.length)} of `, plural(hosts.length, 'host')]);
  };
  const read = async () => {
    if (Date.now() - readAt < cacheTtl(hosts)) return;
    hosts = (await readHosts(signal)).sort((one, other) => rank(one) - rank(other));
    readAt = Date.now();
    show();
  };
  search.addEventListener('input', () => show(false));
  states.addEventListener('change', () => show(false));
  await read();
  root.replaceChildren(el('div', { class: 'tools' }, search, states, summary), table.node);
  every(READ_EVERY, throttled(read, 0, signal), signal);
}

const APP = { head: 'App', kind: 'object', sort: (it) => it.app, cell: (it) => link(route('apps', it.app), name(it.app)) };
const INSTANCE = { head: 'Instance', kind: 'wide', sort: (it) => it.id, cell: (it) => link(route('apps', it.app, it.id), name(it.id)) };
const instanceKey = ({ app, id }) => `${app}\n${id}`;

const INSTANCE_COLUMNS = [
  APP,
  INSTANCE,
  { head: 'State', sort: (it) => String(ORDER.indexOf(it.state)), cell: (it) => state(it.state) },
  { head: 'Failing checks', kind: 'details', cell: (it) => failingChecks(it.health) },
  { head: 'Address', kind: 'minor wide-only', cell: (it) => it.ip && name(addressOf(it)) },
];

const AGENT_COLUMNS = [
  { head: 'Session', kind: 'wide', cell: (agent) => sessionLink(agent.session, agent.name) },
  { head: 'State', cell: (agent) => state(agent.suspect ? 'suspect' : 'up') },
  { head: 'Address', cell: (agent) => name(agent.address) },
  { head: 'Zone', kind: 'minor wide-only', cell: (agent) => name(agent.zone) },
  { head: 'Version', kind: 'minor', cell: (agent) => name(agent.version) },
  { head: 'TTL', kind: 'number minor', cell: (agent) => agent.ttl },
];

async function openHost({ parts: [host], root, signal }) {
  const summary = el('div');
  const instances = sortedTable({
    caption: `Instances on ${host}`,
    columns: [...INSTANCE_COLUMNS, { head: 'Actions', kind: 'last', cell: (instance) => actionMenu(instance, read) }],
    key: instanceKey,
    emptyText: 'No instances.',
  });
  const agents = sortedTable({ caption: `Agents on ${host}`, columns: AGENT_COLUMNS, key: (agent) => agent.session, emptyText: 'No agent runs on this host.' });
  const left = sortedTable({
    caption: `Instances that left ${host}`,
    columns: [APP, INSTANCE, { head: 'Left', kind: 'details', cell: removalText }],
    key: instanceKey,
    emptyText: 'None in the recent events.',
  });
  const omitted = el('p', { class: 'quiet' });
  const cards = [card('Instances', null, instances.node, omitted), card('Agents', null, agents.node)];
  const leftCard = card('Instances that left', null, left.node);
  let wasKnown = true;

  async function read() {
    const found = await get(path`v1/hosts/${host}`, null, signal).catch((error) => {
      if (error.code !== 'unknown-host') throw error;
      return null;
    });
    // The cluster remembers the owner of a host after its last agent has left.
    const view = found && (found.agent_count > 0 || found.drained || found.checks) ? found : null;
    if (view) {
      const more = total(view.counts) - view.instances.length;
      instances.show(view.instances.toSorted((one, other) => ORDER.indexOf(one.state) - ORDER.indexOf(other.state)));
      agents.show(view.agents);
      omitted.textContent = more > 0 ? `${number(more)} more are not shown.` : '';
    } else if (wasKnown) {
      left.show(await readLeft(host, signal));
    }
    wasKnown = view !== null;
    fillIfChanged(summary, view, () => (view ? showHost(view, read) : el('p', null, el('b', null, 'No agent runs on this host'), '. This page updates when one starts.')));
    cards.forEach((each) => { each.hidden = !view; });
    leftCard.hidden = wasKnown;
  }

  await read();
  root.replaceChildren(card('Host', null, summary), ...cards, leftCard);
  every(READ_EVERY, throttled(read, 0, signal), signal);
}

/** Reads the most recent `delete` event for each instance that recently left a host. */
async function readLeft(host, signal) {
  const { events } = await readInstanceEvents({}, EVENTS_MAX, signal);
  const deletions = events.filter(({ event, id }) => event === 'delete' && id.endsWith(`@${host}`));
  return [...Map.groupBy(deletions, instanceKey).values()].map(([last]) => last);
}

function showHost(host, onChange) {
  const { drained, counts } = host;
  const [text, dialog] = drained ? ['Resume', resume] : ['Drain', drain];
  return [
    el('div', { class: 'headline' }, state(host.state), changeButton(['operate'], text, async () => { if (await dialog(host)) onChange(); }, { 'aria-label': `${text} this host` })),
    drained ? el('p', { class: 'warning' }, el('b', null, 'Drained by an operator'), drained.reason ? [': ', name(drained.reason, { class: 'sentence' })] : '', ', since ', time(drained.since)) : null,
    host.state === 'suspect' ? el('p', { class: 'warning' }, el('b', null, 'No heartbeats'), ': self-preservation or an override delays the eviction of its instances. ', link(route('cluster'), 'Details')) : null,
    host.is_ambiguous ? el('p', { class: 'warning' }, el('b', null, 'Several machines use this name'), ': its agents have different addresses. Give each machine its own ', el('code', null, '--hostname'), '.') : null,
    checkList(host.checks),
    el('dl', { class: 'stats' },
      stat('Address', name(host.address || '–')),
      host.owner ? stat('Owner', name(host.owner), 'the token that sets the address') : null,
      stat('Zone', name(host.zone || '–')),
      stat('Version', name(host.version || '–')),
      stat('Instances', stateCounts(counts))),
  ];
}

function drain({ host }) {
  const to = path`v1/hosts/${host}/drain`;
  return confirm({
    title: 'Drain this host',
    subject: name(host),
    text: 'All instances on it stay registered, but are out of service until the host is resumed. The drain also covers instances that register later, and outlasts a reboot.',
    preview: async () => {
      const { apps, self_registered: selfRegistered } = (await putWith(to, { dry_run: true }, {})).dry_run;
      const withoutAgent = selfRegistered.length > 0 ? [`This includes ${plural(selfRegistered.length, 'instance')} without an agent, found by the host's name or address.`] : [];
      return list([...apps.map(healthyLeft), ...withoutAgent], 'The host has no instances now.');
    },
    fields: [REASON, FORCE],
    verb: 'Drain',
    run: ({ reason, force }) => putWith(to, { force }, { reason }),
  });
}

function resume({ host }) {
  return confirm({
    title: 'Put this host back into service',
    subject: name(host),
    text: 'Its instances return to service immediately, except for instances that have their own override.',
    fields: [],
    verb: 'Resume',
    run: () => remove(path`v1/hosts/${host}/drain`),
  });
}
