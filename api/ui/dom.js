// Creates elements and formats values. All content is created by `el` and `svg`, which insert strings only as text
// nodes. So the name of an instance can never become markup.

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';

/** Creates an HTML element with the attributes in `props`, except false or null ones. `props.on` holds listeners. */
export function el(tag, props, ...children) {
  return build(document.createElement(tag), props, children);
}

/** Creates an SVG element. */
export function svg(tag, props, ...children) {
  return build(document.createElementNS(SVG_NAMESPACE, tag), props, children);
}

function build(node, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name === 'on') {
      // Store the listeners on the node and look them up for each event, so that `update` can swap them later.
      node.listeners = value;
      for (const event of Object.keys(value)) node.addEventListener(event, (occurred) => node.listeners[event](occurred));
    } else if (name === 'vars') {
      // Set the CSS custom properties through the DOM, because the content security policy forbids style attributes.
      for (const [key, to] of Object.entries(value)) node.style.setProperty(key, String(to));
    } else if (name === 'value' || name === 'checked') {
      node[name] = value;
    } else {
      node.setAttribute(name, value === true ? '' : String(value));
    }
  }
  append(node, children);
  return node;
}

/** Appends DOM nodes and strings to `node`. Arrays are flattened; null, undefined and false are skipped. */
export function append(node, children) {
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false) continue;
    node.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
}

/** Replaces the children of an element. */
export function fill(node, ...children) {
  node.replaceChildren();
  append(node, children);
  return node;
}

/** Renders the result of `make()` into `node` if `state` has changed since the last call. Reuses existing elements
 *  where possible, because replacing a button would lose its focus and any click in progress. */
export function fillIfChanged(node, state, make) {
  const json = JSON.stringify(state);
  if (node.shownState === json) return;
  node.shownState = json;
  updateChildren(node, fill(el('div'), make()));
}

/** Updates the children of `node` in place to match those of `wanted`. */
function updateChildren(node, wanted) {
  [...node.childNodes].slice(wanted.childNodes.length).forEach((child) => child.remove());
  [...wanted.childNodes].forEach((child, index) => {
    if (index < node.childNodes.length) update(node.childNodes[index], child);
    else node.append(child);
  });
}

/** Updates `node` in place to match `wanted`, or replaces it if the two are different kinds of node. */
function update(node, wanted) {
  // A button whose text or attributes have changed stands for a different action. Replace it, so that the new action
  // does not inherit the focus.
  const isOther = node.nodeName !== wanted.nodeName || (node.nodeName === 'BUTTON' && !node.isEqualNode(wanted));
  if (isOther) {
    node.replaceWith(wanted);
  } else if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== wanted.data) node.data = wanted.data;
  } else {
    [...node.attributes].filter(({ name: id }) => !wanted.hasAttribute(id)).forEach(({ name: id }) => node.removeAttribute(id));
    for (const { name: id, value } of wanted.attributes) {
      if (id === 'style') node.style.cssText = value;
      else if (node.getAttribute(id) !== value) node.setAttribute(id, value);
    }
    node.listeners = wanted.listeners;
    updateChildren(node, wanted);
  }
}

// Control characters, invisible characters, and those that change the text direction.
const INVISIBLE =
  /[\u0000-\u001f\u007f-\u009f\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u2028-\u202f\u205f-\u206f\u3164\ufe00-\ufe0f\ufeff\uffa0\ufff0-\uffff\u{e0000}-\u{e0fff}]/gu;

function codePoint(character) {
  return `U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, '0')}`;
}

/** Replaces each invisible character in the text with its code point, such as `[U+200B]`. */
export function escaped(text) {
  return String(text).replace(INVISIBLE, (character) => `[${codePoint(character)}]`);
}

/** Shows untrusted text, such as a name that a client registered. Invisible characters are marked, and right-to-left
 *  text does not affect the text around it. The style sheet truncates long text; the tooltip shows all of it. */
export function name(text, { class: kind, ...props } = {}) {
  const whole = String(text);
  const parts = [];
  let end = 0;
  for (const match of whole.matchAll(INVISIBLE)) {
    if (match.index > end) parts.push(whole.slice(end, match.index));
    parts.push(el('span', { class: 'code-point' }, codePoint(match[0])));
    end = match.index + match[0].length;
  }
  parts.push(whole.slice(end));
  return el('bdi', { class: kind ? `name ${kind}` : 'name', title: escaped(whole), ...props }, parts);
}

/** Formats the address of an instance as `ip:port`, with brackets around IPv6. */
export function addressOf({ ip, port }) {
  return ip.includes(':') ? `[${ip}]:${port}` : `${ip}:${port}`;
}

/** Creates a link within the dashboard; `to` is an address from `route`. */
export function link(to, ...children) {
  return el('a', { href: to }, children);
}

/** Builds the URL fragment for a page. For example, `route('apps', 'web')` returns `#/apps/web`. */
export function route(...parts) {
  return `#/${parts.map(encodeURIComponent).join('/')}`;
}

/** Shows a shard's name. If the shard was created for an instance, the name links to that instance's page. */
export function shardLink(shard) {
  const [app, ...id] = shard.split('/');
  return id.length === 0 ? name(shard) : link(route('apps', app.replaceAll('%2F', '/').replaceAll('%25', '%'), id.join('/')), name(shard));
}

const DIGITS = new Intl.NumberFormat('en');

export function number(value) {
  return value === null || value === undefined ? '–' : DIGITS.format(value);
}

/** Shows a revision, or another number of the same kind: an incarnation, an epoch or a fencing token. Such numbers
 *  usually differ only in the last digits, so the digits before them are grey. There are no separators, so that a
 *  copied number can be used in calls to the API. */
export function showRevision(value) {
  if (value === null || value === undefined) return '–';
  const digits = String(value);
  return el('span', null, el('span', { class: 'quiet' }, digits.slice(0, -6)), digits.slice(-6));
}

/** Adds thousands separators to the numbers in a message from the node. Numbers of more than 15 digits are revisions,
 *  and stay unchanged. Do not use this function for names and addresses. */
export function grouped(text) {
  return escaped(text).replace(/(?<![\w.:-])\d{4,15}(?!\w|[.:-]\w)/g, (digits) => number(BigInt(digits)));
}

/** Formats a fraction as a percentage. */
export function percent(part) {
  return `${(part * 100).toFixed(part < 0.0995 ? 2 : 1)} %`;
}

export function plural(count, one, many = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : many}`;
}

function twoDigits(value) {
  return String(value).padStart(2, '0');
}

/** Formats a time in the browser's time zone, with the date if it is not today. */
export function clock(moment) {
  const at = moment instanceof Date ? moment : new Date(moment);
  const time = `${twoDigits(at.getHours())}:${twoDigits(at.getMinutes())}:${twoDigits(at.getSeconds())}`;
  const day = `${at.getFullYear()}-${twoDigits(at.getMonth() + 1)}-${twoDigits(at.getDate())}`;
  return at.toDateString() === new Date().toDateString() ? time : `${day} ${time}`;
}

/** Shows a time; the tooltip has the full timestamp. */
export function time(moment) {
  if (!moment) return el('span', { class: 'quiet' }, '–');
  return el('time', { datetime: moment, title: moment }, clock(moment));
}

/** Shows the approximate time that has passed since a timestamp. Shows 0 if the timestamp is in the future because the
 *  browser's clock is behind. */
export function ago(moment) {
  if (!moment) return el('span', { class: 'quiet' }, '–');
  const seconds = Math.max(0, (Date.now() - new Date(moment).getTime()) / 1000);
  return el('time', { datetime: moment, title: moment }, `${duration(seconds)} ago`);
}

/** Formats an approximate duration. */
export function duration(seconds) {
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} d`;
}

export const STATES = ['up', 'suspect', 'starting', 'unhealthy', 'draining', 'maintenance'];

/** Shows an instance's state as a word with a shape and a colour. */
export function state(value) {
  return el('span', { class: `state state-${STATES.includes(value) ? value : 'other'}` }, escaped(value));
}

/** Shows the number of instances in each state. States without instances are omitted, except for `up`. */
export function stateCounts(counts) {
  const states = STATES.filter((each) => each === 'up' || counts[each] > 0);
  return el('ul', { class: 'counts' }, states.map((each) => el('li', null, state(each), ' ', el('b', null, number(counts[each])))));
}

/** Shows an instance's failing health checks, one per line. Agents report them as `NAME: TEXT; NAME: TEXT`. */
export function failingChecks(health) {
  if (!health?.detail || health.status === 'healthy') return null;
  return el('ul', { class: 'checks' }, health.detail.split('; ').map((check) => el('li', null, name(check, { class: 'sentence' }))));
}

/** The state whose colour and shape each status of a check has. */
const CHECK_STATES = { passing: 'up', warning: 'draining', critical: 'unhealthy' };

/** Shows the named checks of an instance or a host, each with its status and output. */
export function checkList(checks) {
  if (!checks?.length) return null;
  return el('dl', { class: 'pairs', 'aria-label': 'Checks' }, checks.map((check) => [
    el('dt', null, name(check.name || check.id), check.is_of_host && el('span', { class: 'quiet' }, ' (host)')),
    el('dd', null, el('span', { class: `state state-${CHECK_STATES[check.status]}` }, check.status), ' ', name(check.output ?? '', { class: 'whole' })),
  ]));
}

/** Shows a value with its caption and an optional note. */
export function stat(caption, value, note) {
  return el('div', { class: 'stat' }, [
    el('dt', null, caption),
    el('dd', null, value, note ? el('small', null, note) : null),
  ]);
}

/** Creates a box with a heading; `side` is shown to the right of the heading. */
export function card(title, side, ...children) {
  const head = el('header', null, el('h2', null, title), el('div', { class: 'side' }, side));
  return el('section', { class: 'card' }, head, children);
}

/** Shows a placeholder message where there is no content. */
export function empty(...text) {
  return el('p', { class: 'empty' }, text);
}

export function button(text, onClick, props) {
  return el('button', { type: 'button', ...props, on: { click: onClick } }, text);
}
