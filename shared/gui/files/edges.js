// Tables of edges: which workload calls which service, with statistics.
import { html, useRef, useState } from './preact.js';
import { useLive } from './live.js';
import { MANY, count, milliseconds, rate, reasons, share } from './numbers.js';
import { Choice, Problem, Table, to } from './parts.js';
import { Service, keyOf, qualified, whyOf } from './services.js';

/** The number of edges that a search covers. It is the API's maximum. */
const SEARCHED = 1_000;
/** The number of edges that are shown initially. */
const SHOWN = 25;

/** Shows a share of bad calls, with their reasons in a tooltip. A large share gets the class `kind`. */
const Share = ({ value, kind, of }) => html`
  <span class=${value >= MANY ? kind : value ? '' : 'quiet'} title=${(value && reasons(of)) || undefined}>${share(value)}</span>`;

const time = (quantile) => ({ latency, connectTime }) => `${milliseconds(latency?.[quantile])}${latency && connectTime ? '*' : ''}`;

/** Columns with the figures of an edge, a service or two zones. */
export const FIGURES = [
  ['Calls/s', ({ callsPerSecond, calls, retries }) => html`${rate(callsPerSecond)}${calls > 0 && retries / calls >= 0.01
    && html`<br /><small class="quiet">+${share(retries / calls)} retries</small>`}`, 'number'],
  ['Failed', (figures) => html`<${Share} value=${figures.failedShare} kind="much" of=${figures} />`, 'number'],
  ['Refused', (figures) => html`<${Share} value=${figures.refusedShare} kind="some" of=${figures} />`, 'number'],
  ['p50 ms', time('p50'), 'number wide'],
  ['p95 ms', time('p95'), 'number'],
  ['p99 ms', time('p99'), 'number wide'],
];

/** Says how the bad calls of an edge ended, and links to the page Why. */
function Trouble({ edge }) {
  const why = whyOf(edge);
  return Math.max(edge.failedShare, edge.refusedShare) >= MANY && html`<div class="trouble">${reasons(edge)} ${why && html`<a href=${why}>Why?</a>`}</div>`;
}

const Caller = ({ from }) => html`<a href=${to('traffic', qualified(from.workload, from.namespace))}>${qualified(from.workload, from.namespace)}</a>
  ${' '}<small class="quiet">${from.zone}</small>`;

/** The column of the caller, for a table about one service. */
export const CALLER = ['Caller', (edge) => html`<${Caller} from=${edge.from} /><${Trouble} edge=${edge} />`];
const PAIR = [
  ['Caller', Caller],
  ['Called', (edge) => html`<${Service} mesh=${edge.mesh} service=${edge.to} />
    ${' '}<small class="quiet"><span class="wide">${edge.to.port} </span>${edge.to.zone}</small><${Trouble} edge=${edge} />`],
];

/** Identifies an edge. */
export const edgeKey = ({ mesh, from, to: service }) => [from.zone, from.namespace, from.workload, keyOf(mesh, service), service.port].join(' ');

/**
 * Shows a table of edges. While the pointer or the focus is in it, the rows keep their order, but their numbers are still updated.
 *
 * `what` identifies the query behind the rows. When it changes, the rows are sorted again.
 */
export function EdgeTable({ rows, what, kind = '', ...rest }) {
  const frame = useRef(null);
  const kept = useRef({});
  if (!frame.current?.matches(':hover, :focus-within') || kept.current.what !== what) kept.current = { what, rows };
  const newest = new Map(rows.map((row) => [edgeKey(row), row]));
  const steady = kept.current.rows.length ? kept.current.rows.map((row) => newest.get(edgeKey(row)) ?? row) : rows;
  return html`<div ref=${frame}><${Table} ...${rest} kind="steady ${kind}" rows=${steady} keyOf=${edgeKey} />
    ${steady.some(({ connectTime }) => connectTime) && html`<p class="quiet scope">* Connect time. Ursa cannot see the queries inside a TCP connection.</p>`}</div>`;
}

/** A table of edges that names both sides. */
export const EdgePairs = (table) => html`<${EdgeTable} kind="pairs" columns=${[...PAIR, ...FIGURES]} ...${table} />`;

const SORTS = [['worst', 'worst first'], ['calls', 'most calls first'], ['slowest', 'slowest first']];

/**
 * Shows the searchable list of edges. `picture` is the response of `GET /traffic` at `path`. `query` has the current parameters, without `size`.
 *
 * In `search`, `text` is the field's content and `write` sets it. `wanted` is the text to search for, and `service` is set if that is a whole name.
 */
export function Edges({ picture, path, query, choose, search: { text, write, wanted, service } }) {
  const [size, grow] = useState(SHOWN);
  const only = service && `&service=${encodeURIComponent(service)}`;
  const needsMore = wanted || (size > picture.edges.length && picture.edgeCount > picture.edges.length);
  const { answer, error, path: pathOfMore } = useLive(needsMore ? `/traffic?${query}&size=${SEARCHED}${only}` : null);
  const { edges, edgeCount } = needsMore && answer ? answer : picture;
  const namesOf = ({ from, to: called }) => [qualified(from.workload, from.namespace), qualified(called.name, called.namespace)];
  const found = edges.filter((edge) => !wanted || namesOf(edge).some((name) => name.toLowerCase().includes(wanted)));
  const isPart = wanted && edges.length < edgeCount;
  const what = [wanted, size, needsMore && answer ? pathOfMore : path].join(' ');
  const rows = found.slice(0, size);
  return html`<section>
    <h2 id="edges">Edges <span class="quiet">who calls which service</span></h2>
    <p class="tools">
      <input type="search" placeholder="Search by service" aria-label="Search by service or caller" value=${text}
        onInput=${(event) => write(event.target.value)} />
      <${Choice} name="Order" options=${SORTS} value=${query.get('sort')} choose=${choose} />
    </p>
    <${Problem} error=${error} />
    <${EdgePairs} labelled="edges" rows=${rows} what=${what}
      empty="Nobody with such a name calls or is called." />
    <p class="quiet">${count(rows.length)} of ${count(wanted ? found.length : edgeCount)}
      ${isPart && `, found in the first ${count(edges.length)} edges. Write a whole name to search all.`}
      ${found.length > rows.length && html` <button onClick=${() => grow(size * 4)}>Show more</button>`}</p>
  </section>`;
}
