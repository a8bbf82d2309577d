// Charts a shard set's desired and actual worker counts over time. The node reports the past desired counts. The past
// actual counts are computed here from the workers' events.

import { get, path } from './api.js';
import { stepChart } from './chart.js';
import { card, el, empty, fillIfChanged, grouped, name, number, plural, stat } from './dom.js';
import { every, throttled } from './live.js';

/** Milliseconds between two polls. */
const READ_EVERY = 2_000;
/** Maximum number of data points in the chart that shows the number of workers. */
const SAMPLES_MAX = 500;

/** Longest and shortest time span of the chart in milliseconds. */
const SPAN_MAX = 15 * 60_000;
const SPAN_MIN = 60_000;

/** Number of past worker events to read for charting the worker count. */
const EVENTS = 500;

/** Creates a card that shows a shard set's worker count. */
export async function scalingCard({ set, workers, scaling }, signal) {
  if (!scaling) {
    return card('Scaling', null, empty('This shard set has no scaling policy. ', el('code', null, 'roster shards create'), ' sets one with ', el('code', null, '--shards-per-worker'), '.'));
  }
  const statsBox = el('div');
  const chart = el('div');
  const { events } = await get('v1/events', { app: workers, kind: 'instance', limit: EVENTS }, signal);
  let current = null;
  const read = async () => {
    const response = await get(path`v1/shard-sets/${set}/scaling`, null, signal);
    current ??= workerCounts(response.current, events);
    current.push({ at: Date.now(), value: response.current });
    if (current.length > SAMPLES_MAX) current.shift();
    fillIfChanged(statsBox, response, () => showScaling(response));
    chart.replaceChildren(draw(response, current));
  };
  await read();
  every(READ_EVERY, throttled(read, 1_000, signal), signal);
  return card('Scaling', null, el('div', { class: 'columns' }, statsBox, chart));
}

/** Returns how many workers were up after each event, in chronological order. `current` is the number of workers that
 *  are up now. `events` must list the workers' events from newest to oldest. */
function workerCounts(current, events) {
  const states = new Map();
  const oldestFirst = [...events].reverse();
  const changes = oldestFirst.map((event) => {
    const before = states.get(event.id) ?? stateBefore(event);
    const after = event.event === 'put' ? event.value.state : null;
    states.set(event.id, after);
    return { at: new Date(event.time).getTime(), by: (after === 'up' ? 1 : 0) - (before === 'up' ? 1 : 0) };
  });
  let count = current - changes.reduce((sum, change) => sum + change.by, 0);
  return changes.map(({ at, by }) => ({ at, value: (count += by) }));
}

/** Returns the state of an instance before its first known event. */
function stateBefore(event) {
  if (event.event === 'delete') return 'up';
  const match = /^\w+, was (\w+)/.exec(event.detail ?? '');
  if (match) return match[1];
  return event.revision === event.incarnation ? null : event.value.state;
}

/** Draws the desired and the actual number of workers over time. `points` holds the actual numbers. */
function draw({ desired, current, history }, points) {
  const to = Date.now();
  const wanted = [...history.map((each) => ({ at: Date.parse(each.since), value: each.desired })), { at: to, value: desired }];
  const from = to - Math.min(SPAN_MAX, Math.max(SPAN_MIN, to - points[0].at, to - wanted[0].at));
  return stepChart([
    { label: 'current', kind: 'current', points: since(from, points) },
    // Dashed and on top, so that both lines are visible where they are equal.
    { label: 'desired', kind: 'desired', points: since(from, wanted) },
  ], from, to, `Desired ${number(desired)}, current ${plural(current, 'worker')}; the last ${plural(Math.round((to - from) / 60_000), 'minute')}`);
}

/** Returns the points from time `from` on, plus the preceding one, which gives the line's starting value. */
function since(from, points) {
  const first = points.findIndex((point) => point.at >= from);
  if (first === -1) return points.slice(-1);
  return points.slice(Math.max(0, first - 1));
}

function showScaling({ desired, current, min, max, reason, victims }) {
  const missing = desired - current;
  return [
    el('dl', { class: 'stats large' },
      stat('Desired', number(desired)),
      stat('Current', number(current), missing === 0 ? 'as desired' : missing > 0 ? `${number(missing)} too few` : `${number(-missing)} too many`),
      stat('Min', number(min)),
      stat('Max', number(max))),
    el('p', null, grouped(reason), '.'),
    victims.length > 0 ? el('div', null, el('p', null, `${plural(victims.length, 'worker')} to stop first:`), el('ul', { class: 'chips' }, victims.map((id) => el('li', null, name(id))))) : null,
  ];
}
