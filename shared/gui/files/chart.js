// Draws lines over time as SVG. Positions are per cent, so the chart fits any width and its labels keep their size.
import { html } from './preact.js';

const tick = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });

/** Rounds `value` up for the end of an axis, so that the axis' midpoint is a round number too. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 3, 4, 6, 8, 10].map((factor) => factor * power).find((round) => round >= value);
}

/** Returns the SVG path through `points`. A missing point leaves a gap, and a single point becomes a dot. */
const pathOf = (points) => points.map((point, at) => (point ? (points[at - 1] ? `L${point}` : `M${point}h0`) : '')).join('');

/** Draws one line. Its last segment is faint, because the last value is still incomplete. */
function Line({ kind, points }) {
  return html`<path class="line ${kind}" d=${pathOf(points.slice(0, -1))} /><path class="line ${kind} open" d=${pathOf(points.slice(-2))} />`;
}

/**
 * Draws a line chart. `lines` is a list of `{name, kind, values}`, with one value per step; `undefined` leaves a gap.
 *
 * `marks` (labels of the time axis) and `changes` (configuration changes) are lists of `{at, text}`. `at` is a step index, and may be fractional for a change.
 * The value axis reaches at least `least`. The legend shows the values of the step with the index `pointed`, and `point` sets that index.
 */
export function Chart({ title, description, lines, marks, changes, least, format, pointed, point }) {
  const last = Math.max(1, lines[0].values.length - 1);
  const top = ceiling(Math.max(least, ...lines.flatMap(({ values }) => values.map((value) => value ?? 0))));
  const x = (at) => ((100 * at) / last).toFixed(2);
  const y = (value) => (100 - (100 * value) / top).toFixed(2);
  const move = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    point(Math.round(Math.min(1, Math.max(0, (clientX - left) / width)) * last));
  };
  return html`<figure class="chart">
    <figcaption><b>${title}</b><span class="legend">${lines.map(({ name, kind, values }) => html`<span>
      <svg aria-hidden="true" width="18" height="8"><path class="line ${kind}" d="M1 4H17" /></svg>
      ${' '}${name}${pointed !== null && ` ${format(values[pointed])}`}</span> `)}</span></figcaption>
    <svg class="plot" role="img" aria-label=${`${title}. ${description}`} onPointerMove=${move} onPointerLeave=${() => point(null)}>
      ${[0, top / 2, top].map((value) => html`<line x2="100%" y1="${y(value)}%" y2="${y(value)}%" />
        <text x="-6" y="${y(value)}%" dy="4" text-anchor="end">${tick.format(value)}</text>`)}
      ${marks.map(({ at, text }) => html`<line x1="${x(at)}%" x2="${x(at)}%" y2="104%" />
        <text x="${x(at)}%" y="100%" dy="18" text-anchor="middle">${text}</text>`)}
      <svg viewBox="0 0 100 100" preserveAspectRatio="none">${lines.toReversed().map(({ kind, values }) => html`
        <${Line} kind=${values.some((value) => value > top / 100) ? kind : `${kind} flat`}
          points=${values.map((value, at) => value !== undefined && `${x(at)} ${y(value)}`)} />`)}</svg>
      ${changes.map(({ at, text }) => html`<g class="changed"><title>${text}</title>
        <line x1="${x(at)}%" x2="${x(at)}%" y2="100%" /><circle cx="${x(at)}%" r="4" /></g>`)}
      ${pointed !== null && html`<line class="pointer" x1="${x(pointed)}%" x2="${x(pointed)}%" y2="100%" />`}
    </svg>
  </figure>`;
}
