// Lists of resources, and what their columns show.
import { html } from './preact.js';
import { Health, proxyHealth } from './health.js';
import { useLost } from './lost.js';
import { Ago, Badge, List, Missing, Problem, isWritable, listPath, nameOf, to, useAnswer, zoneOf } from './parts.js';
import { isService } from './services.js';
import { readiness, useStates, useUnwell } from './states.js';

const name = (collection) => ['Name', (resource) => {
  // A lost proxy has no page. Its events say what happened.
  if (resource.lost) return html`<a href=${to('events', 'Dataplane', resource.mesh, resource.name)}>${nameOf(resource)}</a>`;
  const path = resource.mesh ? ['meshes', resource.mesh, collection, resource.name] : [collection, resource.name];
  return html`<a href=${to(...path)}>${nameOf(resource)}</a>`;
}];
const MESH = ['Mesh', (resource) => resource.mesh];
const ZONE = ['Zone', (resource) => zoneOf(resource) || 'all'];
const CHANGED = ['Changed', (resource) => html`<${Ago} time=${resource.modificationTime} />`, 'wide'];

const PROXIES = [
  name('dataplanes'),
  ['Status', (proxy) => html`<${Health} of=${proxyHealth(proxy)} />`, 'state'],
  ['Workload', (proxy) => proxy.labels?.['kuma.io/workload'], 'wide'],
  MESH,
  ZONE,
  ['Address', (proxy) => proxy.dataplane?.networking?.address, 'wide'],
];

/** Shows how many of a service's or workload's proxies are connected and ready. */
function Members({ of }) {
  const counts = readiness(of);
  if (!counts) return null;
  const { ready, total } = counts;
  if (!total) return html`<${Badge} kind="quiet">no proxies<//>`;
  return html`<${Badge} kind=${ready === total ? 'good' : ready ? 'fair' : 'bad'}>${ready} of ${total}<//>`;
}

const READY = ['Proxies ready', (resource) => html`<${Members} of=${resource} />`];

const ports = ({ spec }) => (spec.ports ?? []).map((port, at) => html`${at > 0 && ', '}<span class="whole">${port.port} ${port.appProtocol ?? 'tcp'}</span>`);

/** What is shown of some types besides name, zone and time. */
const OWN = {
  meshservices: [[...READY, 'wide'], ['Ports', ports, 'wide']],
  meshmultizoneservices: [['Ports', ports]],
  meshexternalservices: [['Called at', ({ spec }) => `port ${spec.match?.port ?? ''}`]],
  workloads: [READY],
};

const columnsOf = (mesh, collection) => [...(OWN[collection] ?? []), ...(mesh ? [] : [MESH]), ZONE, CHANGED];

/** Lists the proxies of a mesh, of a zone, or all. The lost proxies come first. */
export function Proxies({ mesh, zone, empty }) {
  const { lost, error } = useLost(mesh);
  const path = `${listPath(mesh, 'dataplanes')}/_overview${zone ? `?zone=${encodeURIComponent(zone)}` : ''}`;
  return html`<${Problem} error=${error} />
    <${List} path=${path} columns=${PROXIES} empty=${empty} urgent=${lost.filter((proxy) => !zone || zoneOf(proxy) === zone)}
      note=${(number) => `and ${number} lost in the last day`} />`;
}

/** Lists services with their state. The offline and degraded services come first. */
function Services({ mesh, collection }) {
  const { healthOf, missing, error } = useStates(mesh && { mesh });
  const unwell = useUnwell(mesh, collection, healthOf);
  const status = ['Status', (service) => html`<${Health} of=${healthOf(service)} />`, 'state'];
  return html`<${Problem} error=${error} /><${Missing} missing=${missing} />
    <${List} path=${listPath(mesh, collection)} columns=${[name(collection), status, ...columnsOf(mesh, collection)]} urgent=${unwell}
      note=${(number) => `${number} offline or degraded`} />`;
}

const Others = ({ mesh, collection }) => html`<${List} path=${listPath(mesh, collection)} columns=${[name(collection), ...columnsOf(mesh, collection)]} />`;

/** All resources of a type, in one mesh or everywhere. */
export function Collection({ mesh, collection }) {
  const { answer } = useAnswer('/_resources');
  const kind = answer?.resources.find(({ path }) => path === collection);
  const Rows = collection === 'dataplanes' ? Proxies : isService(collection) ? Services : Others;
  return html`<div class="title">
    <h1>${kind?.pluralDisplayName ?? collection}${mesh && html` <span class="quiet">in <a href=${to('meshes', mesh)}>${mesh}</a></span>`}</h1>
    ${isWritable(kind) && html`<a class="button" href=${to('apply')}>Add or change</a>`}</div>
    <${Rows} mesh=${mesh} collection=${collection} />`;
}
