// Calls from zone to zone.
import { html } from './preact.js';
import { FIGURES } from './edges.js';
import { MANY, rate, share } from './numbers.js';
import { Scroll, Table } from './parts.js';

/** Maximum number of zones in the matrix. With more, the page lists the busiest pairs instead. */
const MAX_ZONES = 8;
const PAIRS = 20;

const nameOf = (zone) => zone || 'no zone';

function Cell({ of }) {
  if (!of) return html`<td class="none">–</td>`;
  const isMuch = of.failedShare >= MANY;
  return html`<td class=${isMuch ? 'hit' : ''}>${rate(of.callsPerSecond)}<br /><small class=${isMuch ? 'much' : 'quiet'}>${share(of.failedShare)}</small></td>`;
}

const Pairs = ({ zones }) => html`<${Table} labelled="zones" kind="steady" columns=${[['From', ({ from }) => from], ['To', ({ to }) => nameOf(to)], ...FIGURES.slice(0, 2)]}
  rows=${zones.toSorted((a, b) => b.calls - a.calls).slice(0, PAIRS)} />`;

/** Shows the calls between each pair of zones. `zones` comes from `GET /traffic`. */
export function Matrix({ zones }) {
  const froms = [...new Set(zones.map(({ from }) => from))].toSorted();
  const tos = [...new Set(zones.map(({ to }) => to))].toSorted((a, b) => !a - !b || a.localeCompare(b));
  const cells = new Map(zones.map((zone) => [`${zone.from} ${zone.to}`, zone]));
  return html`<section>
    <h2 id="zones">Zone to zone <span class="quiet">calls/s, and how many fail</span></h2>
    ${Math.max(froms.length, tos.length) > MAX_ZONES ? html`<${Pairs} zones=${zones} />` : html`<${Scroll}><table class="matrix" aria-labelledby="zones">
      <thead><tr><th scope="col">from ↓ to →</th>${tos.map((to) => html`<th scope="col">${nameOf(to)}</th>`)}</tr></thead>
      <tbody>${froms.map((from) => html`<tr><th scope="row">${from}</th>${tos.map((to) => html`<${Cell} of=${cells.get(`${from} ${to}`)} />`)}</tr>`)}</tbody>
    </table><//>`}
  </section>`;
}
