// Line charts of numbers over time, and bar charts.

import { clock, el, number, svg } from './dom.js';

/** Window width in pixels below which charts use the narrow layout. */
const NARROW = 560;

/** Maximum number of steps on the value axis. */
const AXIS_STEPS_MAX = 5;

/** Width in pixels that a bar needs for each character of its label. */
const CHARACTER_WIDTH = 9;

/** Draws a small line chart without axes. `points` is an array of `{ at, value }` objects, oldest first. An unknown
 *  `value` is null. */
export function sparkline(points, label) {
  const [width, height] = [160, 34];
  const [from, to] = [points[0].at, points.at(-1).at];
  const top = Math.max(1, ...points.map(({ value }) => value));
  const x = (at) => (((at - from) / Math.max(1, to - from)) * width).toFixed(1);
  const y = (value) => (height - 2 - (value / top) * (height - 4)).toFixed(1);
  const startsSegment = (index) => index === 0 || points[index - 1].value === null;
  const path = points.map(({ at, value }, index) => (value === null ? '' : `${startsSegment(index) ? 'M' : 'L'}${x(at)} ${y(value)}`)).join('');
  return svg('svg', { class: 'spark', viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': label },
    svg('path', { d: path }));
}

/** Returns the distance between two grid lines on the value axis: 1, 2 or 5 times a power of ten. */
function axisStep(max) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, max / AXIS_STEPS_MAX)));
  return [1, 2, 5, 10].map((factor) => factor * power).find((step) => max / step <= AXIS_STEPS_MAX);
}

/** Returns `y`, which maps a value to its coordinate, and the `grid` of a value axis from 0 to at least `max`. The other
 *  arguments are the coordinates of the plot's edges. */
function valueAxis(max, { left, right, top, bottom }) {
  const step = axisStep(max);
  const steps = Math.ceil(max / step);
  const y = (value) => bottom - (value / (steps * step)) * (bottom - top);
  const grid = Array.from({ length: steps + 1 }, (_, index) => index * step).map((value) => [
    svg('line', { class: 'grid', x1: left, x2: right, y1: y(value), y2: y(value) }),
    svg('text', { class: 'axis', x: left - 8, y: y(value) + 4, 'text-anchor': 'end' }, number(value)),
  ]);
  return { y, grid };
}

/** Draws a step chart with a time axis and a value axis. Each element of `series` describes one line, and has the form
 *  `{ label, kind, points: [{ at, value }] }`. */
export function stepChart(series, from, to, label) {
  // The labels scale with the SVG, so a narrow window gets a narrower viewBox to keep them readable.
  const width = window.innerWidth < NARROW ? 340 : 720;
  const height = 220;
  const left = 44;
  const values = series.flatMap((each) => each.points.map((point) => point.value));
  const { y, grid } = valueAxis(Math.max(2, ...values), { left, right: width - 8, top: 10, bottom: height - 24 });
  const x = (at) => left + ((Math.max(from, at) - from) / Math.max(1, to - from)) * (width - left - 8);
  const line = ({ points, kind }) => {
    const path = points.map(({ at, value }, index) => (index === 0 ? `M${x(at)} ${y(value)}` : `H${x(at)}V${y(value)}`)).join('');
    return svg('path', { class: `series series-${kind}`, d: points.length > 0 ? `${path}H${x(to)}` : '' });
  };
  return el('figure', { class: 'chart' },
    svg('svg', { viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': label },
      grid,
      [0, 0.5, 1].map((part) => svg('text', { class: 'axis', x: left + part * (width - left - 8), y: height - 6, 'text-anchor': ['start', 'middle', 'end'][part * 2] }, clock(new Date(from + part * (to - from))))),
      series.map(line)),
    el('figcaption', { class: 'legend' }, series.map((each) => el('span', { class: `key key-${each.kind}` }, each.label))));
}

/** Draws a bar for each `{ labels, title, value, vars }`, and a dashed line at `mean`. The first of `labels` that fits is
 *  shown. `vars` has the bar's colour. */
export function barChart(bars, mean, label) {
  const width = window.innerWidth < NARROW ? 340 : 720;
  const height = 180;
  const left = 56;
  const max = Math.max(2, ...bars.map((bar) => bar.value));
  const { y, grid } = valueAxis(max, { left, right: width - 8, top: 10, bottom: height - 24 });
  const slot = (width - left - 8) / bars.length;
  const barWidth = Math.min(48, slot * 0.8);
  return el('figure', { class: 'chart' },
    svg('svg', { viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': label },
      grid,
      bars.map(({ labels, title, value, vars }, index) => {
        const text = labels.find((each) => each.length * CHARACTER_WIDTH <= slot);
        const middle = left + (index + 0.5) * slot;
        return [
          svg('rect', { class: 'load-bar', vars, x: middle - barWidth / 2, width: barWidth, y: y(value), height: y(0) - y(value) }, svg('title', null, title)),
          text ? svg('text', { class: 'axis', x: middle, y: height - 6, 'text-anchor': 'middle' }, text) : null,
        ];
      }),
      svg('path', { class: 'series series-desired', d: `M${left} ${y(mean)}H${width - 8}` })),
    el('figcaption', { class: 'legend' }, el('span', { class: 'key key-desired' }, 'mean')));
}
