// Lists of resources, and what their columns show.
import { html } from './preact.js';
import { Services } from './catalog.js';
import { Health } from './health.js';
import { useLost } from './lost.js';
import { Ago, List, Problem, isWritable, listPath, nameOf, namespaceOf, to, useAnswer, zoneOf } from './parts.js';
import { PERMISSION_COLUMNS } from './permissions.js';
import { useRevisionOf } from './runs.js';
import { isService } from './services.js';

const name = (collection) => ['Name', (resource) => {
  // A lost proxy has no page. Its events say what happened.
  if (resource.lost) return html`<a href=${to('events', 'Dataplane', resource.mesh, resource.name)}>${nameOf(resource)}</a>`;
  const path = resource.mesh ? ['meshes', resource.mesh, collection, resource.name] : [collection, resource.name];
  return html`<a href=${to(...path)}>${nameOf(resource)}</a>`;
}];
const MESH = ['Mesh', (resource) => resource.mesh];
export const NAMESPACE = ['Namespace', namespaceOf, '', namespaceOf];
const ZONE = ['Zone', (resource) => zoneOf(resource) || 'all'];
export const CHANGED = ['Changed', (resource) => html`<${Ago} time=${resource.modificationTime} />`, 'wide'];

const PROXIES = [
  name('dataplanes'),
  NAMESPACE,
  ['Status', (proxy) => html`<${Health} of=${proxy.health} />`, 'state'],
  ['Workload', (proxy) => proxy.labels?.['ursa.io/workload-name'] ?? proxy.labels?.['kuma.io/workload'], 'wide'],
  MESH,
  ZONE,
  ['Address', (proxy) => proxy.dataplane?.networking?.address, 'wide'],
];

const CONNECTED = ['Proxies connected', ({ status }) => status?.dataplaneProxies && `${status.dataplaneProxies.connected ?? 0} of ${status.dataplaneProxies.total ?? 0}`];

const columnsOf = (mesh, collection) => [NAMESPACE, ...(collection === 'workloads' ? [CONNECTED] : []), ...(mesh ? [] : [MESH]), ZONE, CHANGED,
  ...PERMISSION_COLUMNS];

/** Lists the proxies of a mesh, of a zone, or all. The lost proxies come first. */
export function Proxies({ mesh, zone, empty }) {
  const { lost, error } = useLost(mesh);
  const columns = [...PROXIES, ['Revision', useRevisionOf(), 'wide']];
  const path = `${listPath(mesh, 'dataplanes')}/_overview${zone ? `?zone=${encodeURIComponent(zone)}` : ''}`;
  return html`<${Problem} error=${error} />
    <${List} path=${path} columns=${columns} empty=${empty} urgent=${lost.filter((proxy) => !zone || zoneOf(proxy) === zone)}
      note=${(number) => `and ${number} lost in the last day`} />`;
}

const Others = ({ mesh, collection }) => html`<${List} path=${listPath(mesh, collection)} columns=${[name(collection), ...columnsOf(mesh, collection)]} />`;

/** The types that have another name in the menu than in the API. */
const HEADINGS = new Map([['services', 'Services'], ['meshservices', 'Services'], ['dataplanes', 'Proxies']]);

/** Returns the heading of the list of a type. `kind` is the type's entry in `GET /_resources`, if that is known. */
export const headingOf = (collection, kind) => HEADINGS.get(collection) ?? kind?.pluralDisplayName ?? collection;

/** Lists all resources of a type, in one mesh or everywhere. The collection `services` has the services of all types. */
export function Collection({ mesh, collection }) {
  const { answer } = useAnswer('/_resources');
  const kind = answer?.resources.find(({ path }) => path === collection);
  const isAll = collection === 'services';
  const Rows = collection === 'dataplanes' ? Proxies : isAll || isService(collection) ? Services : Others;
  // Offer no Add button for proxies and services: proxies register themselves, and zones generate their MeshServices.
  const isAdded = isWritable(kind) && !HEADINGS.has(collection);
  return html`<div class="title">
    <h1>${headingOf(collection, kind)}${mesh && html` <span class="quiet">in <a href=${to('meshes', mesh)}>${mesh}</a></span>`}</h1>
    ${isAdded && html`<a class="button" href=${to('apply')}>Add or change</a>`}</div>
    <${Rows} mesh=${mesh} collection=${isAll ? undefined : collection} />`;
}
