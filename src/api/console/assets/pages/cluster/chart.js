// A line chart in SVG. Positions are percentages, so it follows the size of its box without being drawn again.

import { h, svg } from '../../lib/dom.js';
import { NONE, formatTime } from '../../lib/format.js';
import { card } from '../../lib/ui.js';
import { POINT_MS } from './model.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Tone } from '../../lib/widgets.js' */

/** @typedef {(value: number) => number} Scale Maps a time or a value to a percentage of the chart's size. */
/** @typedef {Series & {reading: number|undefined}} Reading A series with its value at the cursor. */

const Y_STEPS_MAX = 4;
// A time label closer than this percentage to an edge would be cut off.
const EDGE = 4;
/** @type {Record<string, number>} */
const KEY_STEPS = { ArrowLeft: -1, ArrowRight: 1, PageDown: -15, PageUp: 15, Home: -Infinity, End: Infinity };

/**
 * @typedef {{name: string, tone: Tone, dashed?: boolean, value: (point: Message) => number|undefined}} Series
 * A point without a value is a gap in the line.
 *
 * @typedef {{start: number, end: number, tickMs: number, points: Message[], cursor: number|null,
 *   oncursor: (at: number|null) => void}} Axis
 * Times are Unix milliseconds. Without a cursor, the legend shows the values at `end`.
 */

/**
 * Returns a card with a chart. The pointer and the arrow keys move a cursor, whose values the legend shows.
 * @param {{title: string, unit: string, series: Series[], format: (value: number) => string, least?: number,
 *   binary?: boolean, isPartial?: (point: Message) => boolean}} options the value axis reaches at least `least`, and
 *   with `binary` its steps are powers of two. Partial points are shaded
 * @param {Axis} axis
 */
export function chart({ title, unit, series, format, least = 1, binary = false, isPartial = () => false }, axis) {
  const values = /** @type {number[]} */ (
    series.flatMap(({ value }) => axis.points.map(value)).filter(Number.isFinite));
  const ticks = valueTicks(values.reduce((most, value) => Math.max(most, value), least), binary);
  /** @param {number} at */
  const x = (at) => round((100 * (at - axis.start)) / (axis.end - axis.start));
  /** @param {number} value */
  const y = (value) => round(100 - (100 * value) / /** @type {number} */ (ticks.at(-1)));
  const at = clamp(axis.cursor ?? axis.end, axis);
  const point = axis.points.find((candidate) => candidate.at === at);
  const readings = series.map((line) => ({ ...line, reading: point && line.value(point) }));
  /** @param {Reading} line */
  const text = ({ reading }) => (reading == null ? NONE : format(reading));
  const partial = axis.points.filter(isPartial);
  const spoken = `${clock(at)}: ${readings.map((line) => `${line.name} ${text(line)}`).join(', ')}`;
  return card({ title, subtitle: unit, actions: h('span', { class: 'hint numeric' }, clock(at)) },
    h('div', { class: 'cluster-chart', ...controls(title, spoken, at, axis) },
      svg('svg', { 'aria-hidden': true },
        valueAxis(ticks, y, format),
        timeAxis(axis, x),
        svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' },
          svg('path', { class: 'partial', d: shading(partial, x) }),
          series.map((line) => svg('path', { class: ['line', ...style(line)], d: path(axis.points, line, x, y) }))),
        svg('g', null, axis.cursor !== null && cursor(x(at), readings, y)),
        values.length === 0 && svg('text', { x: '50%', y: '45%', 'text-anchor': 'middle' }, 'No data in this period'))),
    h('ul', { class: 'cluster-legend' },
      readings.map((line) => h('li', null, h('span', { class: ['swatch', ...style(line)] }), line.name,
        h('strong', null, text(line)))),
      partial.length > 0 && h('li', { class: 'push muted' }, h('span', { class: 'swatch partial' }), 'Nodes missing')));
}

/**
 * @param {string} title
 * @param {string} spoken
 * @param {number} at
 * @param {Axis} axis
 */
function controls(title, spoken, at, axis) {
  const { start, end, oncursor } = axis;
  /** @param {PointerEvent & {currentTarget: {firstChild: Element}}} event */
  const follow = (event) => {
    const box = event.currentTarget.firstChild.getBoundingClientRect();
    const exact = start + ((event.clientX - box.left) / box.width) * (end - start);
    const nearest = clamp(Math.round(exact / POINT_MS) * POINT_MS, axis);
    if (nearest !== axis.cursor) oncursor(nearest);
  };
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    if (event.key === 'Escape') oncursor(null);
    if (!(event.key in KEY_STEPS)) return;
    event.preventDefault();
    oncursor(clamp(at + KEY_STEPS[event.key] * POINT_MS, axis));
  };
  return {
    role: 'slider',
    tabindex: 0,
    'aria-label': `${title} chart`,
    'aria-valuemin': start,
    'aria-valuemax': end,
    'aria-valuenow': at,
    'aria-valuetext': spoken,
    onpointermove: follow,
    onpointerleave: () => oncursor(null),
    onfocus: () => oncursor(at),
    onblur: () => oncursor(null),
    onkeydown,
  };
}

/**
 * Returns round values from 0 to at least `most`.
 * @param {number} most
 * @param {boolean} binary
 */
function valueTicks(most, binary) {
  const smallest = most / Y_STEPS_MAX;
  const magnitude = 10 ** Math.floor(Math.log10(smallest));
  const decimal = [1, 2, 5, 10].map((factor) => factor * magnitude).find((step) => step >= smallest);
  const step = binary ? 2 ** Math.max(0, Math.ceil(Math.log2(smallest))) : /** @type {number} */ (decimal);
  return Array.from({ length: Math.ceil(most / step) + 1 }, (_, index) => index * step);
}

/**
 * @param {number[]} ticks
 * @param {Scale} y
 * @param {(value: number) => string} format
 */
function valueAxis(ticks, y, format) {
  return svg('g', null, ticks.map((value) => [
    svg('line', { class: 'rule', x1: 0, x2: '100%', y1: `${y(value)}%`, y2: `${y(value)}%` }),
    svg('text', { x: -8, y: `${y(value)}%`, dy: 4, 'text-anchor': 'end' }, value === 0 ? '0' : format(value)),
  ]));
}

/**
 * @param {Axis} axis
 * @param {Scale} x
 */
function timeAxis({ start, end, tickMs }, x) {
  const labels = [];
  for (let at = Math.ceil(start / tickMs) * tickMs; at <= end; at += tickMs) {
    if (x(at) < EDGE || x(at) > 100 - EDGE) continue;
    const text = tickMs < 60_000 ? clock(at) : clock(at).slice(0, 5);
    labels.push(svg('text', { x: `${x(at)}%`, y: '100%', dy: 17, 'text-anchor': 'middle' }, text));
  }
  return svg('g', null, labels);
}

/**
 * A line begins again after each gap. The segment of length 0 makes a single point visible.
 * @param {Message[]} points
 * @param {Series} line
 * @param {Scale} x
 * @param {Scale} y
 */
function path(points, { value }, x, y) {
  /** @type {number|null} */
  let previous = null;
  return points.filter((point) => Number.isFinite(value(point))).map((point) => {
    const position = `${x(point.at)} ${y(/** @type {number} */ (value(point)))}`;
    const continues = point.at - POINT_MS === previous;
    previous = point.at;
    return continues ? `L${position}` : `M${position}h0`;
  }).join('');
}

/**
 * @param {Message[]} points
 * @param {Scale} x
 */
function shading(points, x) {
  /** @param {number} at */
  const left = (at) => Math.max(x(at - POINT_MS), 0);
  return points.map(({ at }) => `M${left(at)} 0H${x(at)}V100H${left(at)}z`).join('');
}

/**
 * @param {number} left
 * @param {Reading[]} readings
 * @param {Scale} y
 */
function cursor(left, readings, y) {
  const dots = readings.filter(({ reading }) => reading != null).map(({ tone, reading }) =>
    svg('circle', { class: `tone-${tone}`, cx: `${left}%`, cy: `${y(/** @type {number} */ (reading))}%`, r: 3.5 }));
  return [svg('line', { class: 'cursor', x1: `${left}%`, x2: `${left}%`, y1: 0, y2: '100%' }), dots];
}

/** @param {Series} line */
function style({ tone, dashed }) {
  return [`tone-${tone}`, dashed && 'dashed'];
}

/**
 * @param {number} at
 * @param {Axis} axis
 */
function clamp(at, { start, end }) {
  return Math.min(Math.max(at, start), end);
}

/** @param {number} at */
function clock(at) {
  return formatTime(at, { date: false });
}

/** @param {number} percent */
function round(percent) {
  return Math.round(percent * 100) / 100;
}
