// The page Services: each service with its state, rate, errors and latency.
import { html, useState } from './preact.js';
import { FIGURES } from './edges.js';
import { Health, isFault, rankOf, useServices } from './health.js';
import { count } from './numbers.js';
import { Choice, LocalList, Missing, Problem, to } from './parts.js';
import { collectionOf, idOf, titleOf, typeOf } from './services.js';

const Name = ({ of: { mesh, name, service } }) => html`<a href=${to('meshes', mesh, collectionOf(service.type), name)}>${service.name}</a>
  ${typeOf(service) && html` <small class="quiet">${typeOf(service)}</small>`}`;

const COLUMNS = [
  ['Name', (row) => html`<${Name} of=${row} />`],
  ['Namespace', ({ service }) => service.namespace, '', ({ service }) => service.namespace],
  ['Mesh', ({ mesh }) => mesh, '', ({ mesh }) => mesh !== 'default'],
  ['Zone', ({ service }) => service.zone ?? 'all', 'whole'],
  ['Status', (row) => html`<${Health} of=${row} />`, 'state'],
  ['Proxies', ({ proxies }) => proxies && `${proxies.ready} of ${proxies.total}`, 'number wide'],
  ...FIGURES.map(([heading, cell, kind]) => [heading, ({ traffic }) => traffic && cell(traffic), kind]),
];

const SORTS = [['worst', 'worst first'], ['calls', 'most calls first'], ['slowest', 'slowest first']];

/** The sort key for each sort order. Rows with the lowest key come first. */
const RANKS = {
  worst: ({ state }) => rankOf(state),
  calls: ({ traffic }) => -(traffic?.callsPerSecond ?? 0),
  slowest: ({ traffic }) => -(traffic?.latency?.p95 ?? -1),
};

const names = new Intl.Collator('en', { numeric: true });
const textOf = ({ mesh, service }) => titleOf(mesh, service);

/** Lists the services of one mesh, or of all. `collection` is the API path of one service type; omit it for all types. */
export function Services({ mesh, collection }) {
  const [sort, choose] = useState('worst');
  const { answer, error } = useServices(mesh);
  const rows = answer?.items.filter(({ service }) => !collection || collectionOf(service.type) === collection)
    .toSorted((a, b) => RANKS[sort](a) - RANKS[sort](b) || names.compare(textOf(a), textOf(b)));
  const faults = rows?.filter(({ state }) => isFault(state)).length;
  return html`<${Problem} error=${error} /><${Missing} missing=${answer?.missing} />
    ${!rows && !error && html`<p class="quiet">Loading…</p>`}
    ${rows && html`<${LocalList} rows=${rows} columns=${COLUMNS} keyOf=${(row) => idOf(row.mesh, row.service)} textOf=${textOf}
      note=${faults > 0 && `, ${count(faults)} with a fault`} empty="There is no service yet.">
      <${Choice} name="Order" options=${SORTS} value=${sort} choose=${choose} /><//>`}`;
}
