// Confirmation dialogs for operator actions. A dialog previews which keys and shards would move, asks for a reason, and
// reports errors. The dialogs use the same API calls as the command line.

import { caller, dryRun, get, getFile, may, path, post, put, putWith, remove, signIn } from './api.js';
import { button, el, escaped, fill, name, number, percent, plural } from './dom.js';

/** Shows a dialog, and resolves to whether the change was made. Each entry of `fields` describes a form field (see
 *  `input`). `preview()` returns DOM nodes that describe the effects. `run(values, signal)` makes the change, and
 *  closing the dialog aborts `signal`. `grant` is the permission that the user needs to submit the form. */
export function confirm({ title, subject, text, preview, fields, verb, danger, run, grant, cancel = 'Cancel' }) {
  return new Promise((resolve) => {
    const focusedBefore = document.activeElement;
    let done = false;
    const closed = new AbortController();
    const previewBox = el('div', { class: 'preview', role: 'status' }, 'Computing the effects …');
    const problem = el('p', { class: 'problem', role: 'alert', hidden: true });
    const inputs = fields.map((field) => ({ checkbox, textarea }[field.type] ?? input)(field));
    const isMissing = grant && !may(...grant);
    const submit = el('button', { type: 'submit', class: danger ? 'danger' : 'primary', disabled: isMissing, title: isMissing && onlyWith(...grant) }, verb);
    const form = el('form', { on: { submit: (event) => { event.preventDefault(); onSubmit(); } } },
      el('h2', { id: 'dialog-title' }, title),
      subject ? el('p', { class: 'subject' }, subject) : null,
      text ? el('p', null, text) : null,
      preview ? previewBox : null,
      inputs.map((each) => each.node),
      problem,
      el('div', { class: 'choices' }, button(cancel, () => dialog.close()), submit));
    const dialog = el('dialog', { 'aria-labelledby': 'dialog-title', on: { close: () => {
      closed.abort();
      dialog.remove();
      if (focusedBefore?.isConnected) focusedBefore.focus();
      resolve(done);
    } } }, form);

    async function onSubmit() {
      submit.disabled = true;
      problem.hidden = true;
      try {
        await run(Object.fromEntries(inputs.map((each) => [each.id, each.value()])), closed.signal);
        done = true;
        dialog.close();
      } catch (error) {
        const unknown = error.outcome === 'unknown' ? ' The change may still have taken effect.' : '';
        fill(problem, `Failed: ${error.message.replace('use ?force=true', 'force it')}.${unknown}`);
        problem.hidden = false;
        submit.disabled = false;
      }
    }

    document.body.append(dialog);
    dialog.showModal();
    if (preview) {
      preview().then(
        (nodes) => fill(previewBox, nodes),
        (error) => fill(previewBox, `The effects could not be computed: ${error.message}.`),
      );
    }
  });
}

/** Creates a checkbox, whose value is `true` or `undefined`. */
function checkbox({ id, label }) {
  const box = el('input', { id: `field-${id}`, type: 'checkbox' });
  return { id, node: el('label', { class: 'field checkbox' }, box, label), value: () => box.checked || undefined };
}

/** Creates a field for several lines. Its value is not trimmed. */
function textarea({ id, label, value }) {
  const box = el('textarea', { id: `field-${id}`, rows: 10, spellcheck: 'false', value });
  return { id, node: el('div', { class: 'field' }, el('label', { for: box.id }, label), box), value: () => box.value };
}

/** Creates a labelled form field. If `options` is given, the field is a `select` with the value `chosen` preselected.
 *  Otherwise it is an `input` with the remaining attributes. */
function input({ id, label, hint, required, options, chosen, ...attributes }) {
  const box = options
    ? el('select', { id: `field-${id}` }, options.map(([value, text]) => el('option', { value, selected: value === chosen }, text)))
    : el('input', { id: `field-${id}`, type: 'text', autocomplete: 'off', required, maxlength: 500, 'aria-describedby': hint ? `hint-${id}` : null, ...attributes });
  const node = el('div', { class: 'field' },
    el('label', { for: `field-${id}` }, label, required || options ? null : el('span', { class: 'quiet' }, ' (optional)')),
    box,
    hint ? el('small', { id: `hint-${id}`, class: 'quiet' }, hint) : null);
  return { id, node, value: () => box.value.trim() };
}

/** Asks for a token, and resolves to whether the node has accepted one. */
export function askForToken() {
  const isStale = caller.isRejected && caller.token;
  return confirm({
    title: 'Sign in',
    text: [isStale ? 'The token that this page uses was revoked or has expired. ' : '', 'A token identifies you and determines what you may do. An administrator creates one with ', el('code', null, "roster token create NAME --grant 'read *'"), '.'],
    fields: [{
      id: 'token', label: 'Token', required: true, type: 'password', pattern: String.raw`\s*rst_[\w\-]+\s*`, title: 'A string that starts with rst_',
      hint: 'Stored until you sign out or close this tab.',
    }],
    verb: 'Sign in',
    run: ({ token }) => signIn(token),
  });
}

/** Returns text that tells the user which permission is required, such as `only with the grant "operate pay"`. */
export function onlyWith(level, covered = '*') {
  return `only with the grant "${level} ${escaped(covered)}"`;
}

/** Creates a button for an action that requires a permission. If the user does not have that permission, the button is
 *  disabled and its tooltip says why. */
export function changeButton([level, covered], text, onClick, props) {
  return button(text, onClick, may(level, covered) ? props : { ...props, disabled: true, title: `${text}: ${onlyWith(level, covered)}` });
}

export const REASON = { id: 'reason', label: 'Reason', required: true, hint: 'Stored with the change, for other operators.' };
export const FORCE = { id: 'force', type: 'checkbox', label: 'Force: proceed even if too few healthy instances are left' };
const EXPIRES = { id: 'expires', label: 'Expires after', hint: 'A duration such as 30m, 2h or 1d. Without it, the override stays until it is removed.' };

/** Maximum number of instances named in a dialog. */
const NAMED_MAX = 5;

function namesOf(instances) {
  const more = instances.length - NAMED_MAX;
  return [instances.slice(0, NAMED_MAX).map(({ id }, index) => [index > 0 ? ', ' : '', name(id)]), more > 0 ? ` and ${number(more)} more` : ''];
}

function subjectOf(instances) {
  return [name(instances[0].app), ' / ', namesOf(instances)];
}

function instancePath(instance) {
  return path`v1/apps/${instance.app}/instances/${instance.id}`;
}

const isInService = ({ state }) => state === 'up' || state === 'suspect';

/** Describes how many healthy instances an app would have left. `allowed` is false if the cluster would reject that. */
export function healthyLeft({ app, left, min_available: needed, allowed }) {
  const text = left === 0 ? 'no healthy instance would be left' : `${plural(left, 'healthy instance')} would be left`;
  const budget = needed > 0 ? `; it needs ${number(needed)}` : '';
  return ['App ', name(app), ': ', left === 0 || !allowed ? el('b', null, text, budget) : [text, budget], allowed ? '.' : '. This is rejected unless you force it.'];
}

/** Describes what would be left of an app without these instances. The API's dry run takes only a single instance. */
async function leftWithout(instances, { isChecked }) {
  const app = await get(path`v1/apps/${instances[0].app}`);
  const left = Math.max(0, app.counts.up - instances.filter(({ state }) => state === 'up').length);
  const allowed = !isChecked || !instances.some(isInService) || left >= (app.min_available ?? 0);
  return healthyLeft({ ...app, left, allowed });
}

/** Describes which keys and shards would move if instances of one app went out of service. */
async function movesWithout(instances) {
  const { app } = instances[0];
  // Instances that are not in service own no keys and get no shards.
  const leave = instances.filter(isInService).map(({ id }) => id);
  if (leave.length === 0) return [];
  const lines = [];
  const ring = await nullOn(['no-ring', 'invalid-leave'], dryRun(path`v1/apps/${app}/ring/simulate`, { leave }));
  if (ring) {
    const share = ring.workers.reduce((sum, worker) => sum + (leave.includes(worker.id) ? worker.share_before : 0), 0);
    const others = ring.workers.filter((worker) => worker.weight_after > 0).length;
    lines.push(others === 0
      ? el('b', null, `Ring: ${percent(share)} of the keys would have no owner, because no other worker is in service.`)
      : `Ring: ${percent(share)} of the keys go to ${plural(others, 'other worker')}; ${percent(ring.moved / ring.keys)} of all keys move.`);
  }
  if (!may('read')) return [...lines, `Shard sets: shown ${onlyWith('read')}.`];
  const { shard_sets: sets } = await get('v1/shard-sets');
  for (const set of sets.filter((each) => each.workers === app)) {
    const plan = await nullOn(['invalid-leave', 'unknown-instance'], dryRun(path`v1/shard-sets/${set.set}/plan`, { leave }));
    if (plan) {
      const moves = plan.moves.length + (plan.moves_omitted ?? 0);
      lines.push(['Shard set ', name(set.set), ': ', leavesShardUnassigned(plan)
        ? el('b', null, `${plural(moves, 'shard')} would have no worker, because no other one is in service.`)
        : `${plural(moves, 'shard')} would move to other workers.`]);
    }
  }
  return lines;
}

/** Returns whether the simulated shard moves in `plan` leave at least one shard without a worker. */
export function leavesShardUnassigned(plan) {
  return plan.moves.some((move) => move.to === null);
}

/** Awaits a request and returns its response, or null if it fails with one of `codes`. */
async function nullOn(codes, request) {
  try {
    return await request;
  } catch (error) {
    if (codes.includes(error.code)) return null;
    throw error;
  }
}

export function list(lines, emptyText) {
  return lines.length > 0 ? el('ul', null, lines.map((line) => el('li', null, line))) : emptyText;
}

const NO_MOVES = 'No keys and no shards move.';

/** Applies `change` to the instances one at a time, until `signal` is aborted. If a change fails, the error message
 *  says how many instances were already changed. */
async function changeEach(instances, signal, change) {
  for (const [index, instance] of instances.entries()) {
    if (signal.aborted) return;
    try {
      await change(instance);
    } catch (error) {
      if (instances.length > 1) error.message = `${error.message} (${escaped(instance.id)}, after ${number(index)} of ${number(instances.length)} instances)`;
      throw error;
    }
  }
}

/** Returns `this instance`, or `these 3 instances`. */
function these(instances) {
  return instances.length === 1 ? 'this instance' : `these ${number(instances.length)} instances`;
}

/** Returns a line for each reason of the overrides that the instances already have. */
function replacedOverrides(instances) {
  const reasons = instances.filter(({ override }) => override).map(({ override }) => override.reason);
  return [...new Set(reasons)].map((reason) => {
    const count = reasons.filter((other) => other === reason).length;
    return `This replaces the override of ${plural(count, 'instance')} (${escaped(reason) || 'no reason was given'}).`;
  });
}

/** Sets overrides that take instances out of service; they stay registered. */
function putOverrides(instances, { state, ...dialogOptions }) {
  return confirm({
    ...dialogOptions,
    subject: subjectOf(instances),
    preview: async () => {
      const moves = await movesWithout(instances);
      return list([...replacedOverrides(instances), await leftWithout(instances, { isChecked: true }), ...(moves.length > 0 ? moves : [NO_MOVES])]);
    },
    fields: [REASON, EXPIRES, FORCE],
    run: ({ reason, expires, force }, signal) => changeEach(instances, signal, (instance) => putWith(`${instancePath(instance)}/override`, { force }, { state, reason, ...(expires && { expires }) })),
  });
}

function drain(selected) {
  // A drain would replace maintenance, and then end with the instance's next restart.
  const instances = selected.filter(({ state }) => state !== 'maintenance');
  return putOverrides(instances, {
    state: 'draining',
    title: `Drain ${these(instances)}`,
    text: 'A draining instance stays registered, and returns to service when it restarts. It leaves its ring immediately. Its shards are revoked, and each moves as soon as the instance has released it.',
    verb: 'Drain',
  });
}

function maintenance(instances) {
  return putOverrides(instances, {
    state: 'maintenance',
    title: `Put ${these(instances)} into maintenance`,
    text: 'An instance in maintenance stays registered, but is out of service until the override ends, even if it restarts.',
    verb: 'Start maintenance',
  });
}

function resume(instances) {
  const overridden = instances.filter((instance) => !isInService(instance));
  return confirm({
    title: `Put ${these(overridden)} back into service`,
    subject: subjectOf(overridden),
    text: 'Draining and maintenance are overrides. When its override is removed, an instance returns to service immediately.',
    fields: [],
    verb: 'Resume',
    run: (_, signal) => changeEach(overridden, signal, (instance) => nullOn(['unknown-override'], remove(`${instancePath(instance)}/override`))),
  });
}

function removeInstances(instances) {
  return confirm({
    title: `Remove ${these(instances)}`,
    subject: subjectOf(instances),
    text: 'An instance and its shard are deleted in one revision. If the process is still running, its next heartbeat fails and it may register again. To keep it out of service, use drain or maintenance instead.',
    preview: async () => list([
      await leftWithout(instances, { isChecked: false }),
      instances.some(({ persistent }) => persistent) && el('b', null, 'A persistent instance does not register again by itself.'),
      ...await movesWithout(instances),
      ...await sharedSession(instances),
    ].filter(Boolean)),
    fields: [REASON],
    verb: 'Remove',
    danger: true,
    run: ({ reason }, signal) => changeEach(instances, signal, (instance) => nullOn(['unknown-instance'], remove(instancePath(instance), { incarnation: instance.incarnation, reason }))),
  });
}

/** Returns a note for the removal dialog if the instance shares its session with other instances. There is no note when
 *  several instances are being removed. */
async function sharedSession(instances) {
  if (instances.length > 1) return [];
  const session = await nullOn(['unknown-session'], get(path`v1/sessions/${instances[0].session}`));
  const others = (session?.instances.length ?? 1) - 1;
  return others > 0 ? [`The session has ${plural(others, 'other instance')}; only this one is removed.`] : [];
}

/** Returns the actions that are possible for instances of one app, with an explanation of each. */
function choices(instances) {
  const some = (...states) => instances.some(({ state }) => states.includes(state));
  return [
    some('draining', 'maintenance') && ['Resume', resume, 'Back into service'],
    some('up', 'suspect', 'starting', 'unhealthy') && ['Drain', drain, 'Its keys and shards move to others; it stays registered'],
    some('up', 'suspect', 'starting', 'unhealthy', 'draining') && ['Maintenance', maintenance, 'Out of service until the override ends, even if it restarts'],
    ['Remove', removeInstances, 'Deletes the registration'],
  ].filter(Boolean);
}

/** Creates a button for each action. `onChange` is called after a change. */
export function actions(instances, onChange) {
  const subject = instances.length === 1 ? shortId(instances[0]) : plural(instances.length, 'instance');
  return el('span', { class: 'actions' }, choices(instances).map(([text, dialog, explanation]) =>
    changeButton(['operate', instances[0].app], text, async () => { if (await dialog(instances)) onChange(); }, {
      'aria-label': `${text} ${subject}`, title: explanation, class: dialog === removeInstances ? 'danger' : null,
    })));
}

/** Creates a button that opens a menu with the actions for an instance. */
export function actionMenu(instance, onChange) {
  // Tables replace a cell only if its HTML has changed. The `data-` attributes change the HTML when the instance
  // re-registers or changes its state, so that the menu never acts on stale data.
  return menuButton(['operate', instance.app], shortId(instance), choices([instance]).map(([text, dialog, explanation]) => ({
    text, explanation, danger: dialog === removeInstances, run: async () => { if (await dialog([instance])) onChange(); },
  })), { 'data-incarnation': instance.incarnation, 'data-state': instance.state });
}

/** Creates an "Actions" button that opens a menu. The button is disabled unless the user has the permission `grant`. */
function menuButton(grant, subject, items, props) {
  return changeButton(grant, 'Actions', (event) => openMenu(event.currentTarget, items), { 'aria-label': `Actions for ${subject}`, 'aria-haspopup': 'menu', ...props });
}

function openMenu(opener, items) {
  const menu = el('div', { class: 'menu', popover: 'auto', role: 'menu', on: {
    toggle: (event) => { if (event.newState === 'closed') menu.remove(); },
    keydown: (event) => {
      const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
      if (!step) return;
      event.preventDefault();
      const all = [...menu.children];
      all.at((all.indexOf(document.activeElement) + step) % all.length).focus();
    },
  } }, items.map(({ text, explanation, danger, run }) => el('button', {
    type: 'button', role: 'menuitem', class: danger ? 'danger' : null, on: { click: () => { menu.hidePopover(); run(); } },
  }, text, el('small', null, explanation))));
  document.body.append(menu);
  menu.showPopover();
  const { top, bottom, right } = opener.getBoundingClientRect();
  const isAbove = bottom + menu.offsetHeight > innerHeight;
  menu.style.setProperty('--top', `${Math.max(0, isAbove ? top - menu.offsetHeight : bottom)}px`);
  menu.style.setProperty('--left', `${Math.max(0, right - menu.offsetWidth)}px`);
  menu.firstChild.focus();
}

function shortId({ id }) {
  return id.length > 60 ? `${id.slice(0, 60)}…` : id;
}

/** Labels for the modes of a self-preservation override. */
export const EVICTIONS = { suspend: 'Evict nobody', allow: 'Evict at the normal rate' };

/** Overrides self-preservation for one app, or for all if `app` is null. */
export function overrideEvictions(app) {
  return confirm({
    title: app === null ? 'Override self-preservation for all apps' : 'Override self-preservation for this app',
    subject: app === null ? null : [name(app)],
    text: 'Self-preservation slows evictions down when many instances expire at once. While an override is in effect, it determines the eviction rate instead.',
    preview: async () => {
      const { overrides } = await get('v1/cluster/evictions');
      const current = overrides.find((each) => (each.app ?? null) === app);
      return current
        ? el('b', null, `This replaces the override "${EVICTIONS[current.mode]}"`, current.reason ? [': ', name(current.reason, { class: 'sentence' })] : '', '.')
        : 'No other override is replaced.';
    },
    fields: [
      { id: 'mode', label: 'Expired instances', options: Object.entries(EVICTIONS) },
      REASON,
      EXPIRES,
    ],
    verb: 'Set override',
    run: ({ mode, reason, expires }) => put('v1/cluster/evictions', {
      scope: app === null ? 'all' : 'app', ...(app !== null && { app }), mode, reason, ...(expires && { expires }),
    }),
  });
}

export function clearEvictionOverride(override) {
  return confirm({
    title: 'Remove this override',
    subject: override.scope === 'all' ? null : [name(override.app)],
    text: `The override "${EVICTIONS[override.mode]}" is removed. Self-preservation then controls the evictions again.`,
    fields: [],
    verb: 'Remove override',
    run: () => remove('v1/cluster/evictions', override.scope === 'all' ? { scope: 'all' } : { app: override.app }),
  });
}

/** Downloads a backup, under the file name that `roster backup` would use. */
export function downloadBackup() {
  return confirm({
    title: 'Download a backup',
    text: ['A backup contains no secrets, but does contain all names, addresses, documents and grants. ', el('code', null, 'roster backup check FILE'), ' verifies it, and ', el('code', null, 'roster serve --restore FILE'), ' restores it.'],
    fields: [],
    verb: 'Download',
    run: async (_, signal) => {
      const { file, revision } = await getFile('v1/backup', signal);
      const time = new Date().toISOString().replace(/[-:]|\.\d+/g, '');
      const href = URL.createObjectURL(file);
      el('a', { href, download: `roster-${time}-${revision}.backup` }).click();
      URL.revokeObjectURL(href);
    },
  });
}

/** Raises the cluster version, which determines the command and record formats that the nodes may use. */
export function upgradeCluster() {
  return confirm({
    title: 'Upgrade the cluster',
    text: 'All nodes run a version with features that the cluster does not use yet. The upgrade enables them. Afterwards, nodes cannot be downgraded to an older version.',
    fields: [],
    verb: 'Upgrade',
    run: () => post('v1/cluster/upgrade'),
  });
}

/** Opens a dialog for changing the number of voting nodes. `count` is the current number. */
export function changeVoters(count) {
  // The dialog offers only odd numbers. `count` may be even, because all nodes of a new cluster vote; the dialog then
  // preselects the next odd number.
  const options = [['1', '1: the cluster stops if this node fails'], ['3', '3: one may fail'], ['5', '5: two may fail'], ['7', '7: three may fail']];
  return confirm({
    title: 'Change the number of voters',
    text: 'A majority of the voters elects the leader and stores each write. The other nodes are standbys: they have all data, serve requests, and take the place of lost voters.',
    fields: [{ id: 'count', label: 'Voters', options, chosen: String(Math.min(7, count | 1)) }],
    verb: 'Change',
    // The API requires explicit consent (`shrink`) to go down to a single voter. The label of that option states the
    // risk, so selecting the option counts as consent.
    run: (values) => put(`v1/cluster/voters?shrink=${values.count === '1'}`, { count: Number(values.count) }),
  });
}

const REJECTED_AT_RISK = 'This is rejected if it could make the cluster unavailable; only the command line can force it.';

/** Returns the actions that are possible for a node in its current state, with an explanation of each. */
function nodeChoices(node) {
  const to = path`v1/cluster/nodes/${node.id}`;
  return [
    node.drained && {
      text: 'Resume', explanation: 'Ends its maintenance', title: `Resume node ${node.id}`,
      consequences: 'The node can become the leader again and reports that it is ready, so that load balancers use it again.',
      run: () => post(`${to}/resume`),
    },
    !node.drained && {
      text: 'Drain', explanation: 'For maintenance: it does not lead and is not ready', title: `Drain node ${node.id}`,
      consequences: `The node transfers its leadership and reports that it is not ready, so that load balancers stop using it. It still stores all data, and a voter still votes. A restart ends the drain. ${REJECTED_AT_RISK}`,
      run: () => post(`${to}/drain`),
    },
    node.role === 'follower' && !node.drained && {
      text: 'Lead', explanation: 'Makes it the leader', title: `Make node ${node.id} the leader`,
      consequences: 'The current leader transfers its leadership to this node. Writes pause briefly.',
      run: () => post(`${to}/lead`),
    },
    {
      text: 'Remove', explanation: 'Removes it from the cluster permanently', title: `Remove node ${node.id}`, danger: true,
      consequences: `The node stops, and can only return with an empty data directory. If it votes, a standby takes its place. ${REJECTED_AT_RISK}`,
      run: () => remove(to),
    },
  ].filter(Boolean);
}

/** Creates a button that opens a menu with the actions for a node. */
export function nodeMenu(node) {
  const items = nodeChoices(node).map(({ text, explanation, danger, title, consequences, run }) => ({
    text, explanation, danger, run: () => confirm({ title, text: consequences, fields: [], verb: text, danger, run }),
  }));
  // The table replaces a cell only if its HTML has changed. This attribute changes the HTML when other actions become
  // possible, so that the menu is replaced.
  return menuButton(['admin'], `node ${node.id}`, items, { 'data-choices': items.map(({ text }) => text) });
}

/** Releases a shard on behalf of its holder. */
export function forceRelease(set, shard) {
  return confirm({
    title: 'Release this shard for its holder',
    subject: [name(shard.shard), ', held by ', name(shard.holder)],
    text: `The shard is assigned to its next worker immediately. The holder may still be working on it; only the fencing token (now ${shard.fencing_token}) distinguishes the old holder from the new one.`,
    fields: [],
    verb: 'Force release',
    danger: true,
    run: async () => {
      const { results } = await post(path`v1/shard-sets/${set}/release`, { shards: [{ shard: shard.shard, fencing_token: shard.fencing_token }] });
      if (results[0].code) throw new Error(results[0].detail);
    },
  });
}
