// Shows the state and the calls of one service or one proxy on its page.
import { html, useState } from './preact.js';
import { Alarms, servicesOf, useAlarms } from './alarms.js';
import { CALLER, EdgePairs, EdgeTable, FIGURES } from './edges.js';
import { Health, useServices } from './health.js';
import { ServiceLinks } from './links.js';
import { useLive } from './live.js';
import { Missing, Problem, namespaceOf, zoneOf } from './parts.js';
import { keyOf, kriOf, mapOf, serviceOf } from './services.js';
import { Timeline } from './timeline.js';

const PORT = ['Port', ({ to }) => to.port, 'wide'];

/** The number of callers that are shown initially. */
const SHOWN = 10;

/** Returns the API's filter parameters for a service. They filter by name, so they can also match other services and workloads. */
const filterOf = (resource) => ({ mesh: resource.mesh, service: serviceOf(resource).name });

/** Shows the state of a service, and what is wrong with calls to it. `resource` is the service. */
export function ServiceState({ resource }) {
  const { mesh, name, type } = resource;
  const { answer, error } = useServices(mesh);
  const { alarms, error: failure } = useAlarms(mesh);
  const health = answer?.items.find((one) => one.name === name && one.service.type === type);
  const key = keyOf(mesh, serviceOf(resource));
  return html`<p id="state">${health && html`<${Health} of=${health} /> · `}<a href=${mapOf(mesh, serviceOf(resource))}>Show on the map</a>
    ${' · '}<${ServiceLinks} mesh=${mesh} service=${serviceOf(resource)} /></p>
    <${Problem} error=${error ?? failure} />
    <${Alarms} alarms=${alarms?.filter((alarm) => servicesOf(alarm).some((service) => keyOf(mesh, service) === key))} />`;
}

/** Lists the calls from and to the workload of a proxy. The control plane sums the calls of all proxies of a workload. */
export function ProxyCalls({ resource }) {
  const { mesh } = resource;
  const workload = resource.labels?.['ursa.io/workload-name'] ?? resource.labels?.['kuma.io/workload'];
  const { answer, error } = useLive(workload ? `/traffic?${new URLSearchParams({ mesh, service: workload })}` : null);
  if (!workload || error?.status === 404) return null;
  const isOwn = ({ zone, namespace = '' }, name) => name === workload && zone === zoneOf(resource) && namespace === namespaceOf(resource);
  const edges = answer?.edges.filter(({ from, to }) => isOwn(from, from.workload) || isOwn(to, to.name));
  return html`<h2 id="calls">Traffic <span class="quiet">of all proxies of ${workload}, in the last minute</span></h2>
    <${Problem} error=${error} /><${Missing} missing=${answer?.missing} />
    ${edges && html`<${EdgePairs} labelled="calls" rows=${edges} empty="There were no calls." />`}`;
}

export const ServiceTimeline = ({ resource }) => html`
  <${Timeline} filter=${{ mesh: resource.mesh, to: kriOf(resource.mesh, serviceOf(resource)) }} about="to this service"
    isTcp=${resource.spec?.ports?.every(({ appProtocol = '' }) => !/^(http|grpc)/.test(appProtocol))} />`;

/** Lists the callers of the service `resource`. */
export function Callers({ resource }) {
  const { mesh } = resource;
  const [isWhole, showAll] = useState(false);
  const key = keyOf(mesh, serviceOf(resource));
  const { answer, error } = useLive(`/traffic?${new URLSearchParams(filterOf(resource))}&sort=calls`);
  // Keep only the calls to this service. The response also has the calls from a workload of the same name.
  const edges = answer?.edges.filter((edge) => keyOf(mesh, edge.to) === key) ?? [];
  // A 404 means that this control plane has no traffic statistics, so show nothing.
  if (error && !answer) return error.status === 404 ? null : html`<${Problem} error=${error} />`;
  return html`
    <h2 id="callers">Who calls it <span class="quiet">in the last minute</span></h2>
    <${Missing} missing=${answer?.missing} />
    ${!answer && html`<p class="quiet">Loading…</p>`}
    ${answer && html`<${EdgeTable} kind="callers" labelled="callers" columns=${[CALLER, PORT, ...FIGURES]} rows=${isWhole ? edges : edges.slice(0, SHOWN)}
      what=${isWhole} empty="Nobody, as far as proxies report it." />`}
    ${!isWhole && edges.length > SHOWN && html`<p><button onClick=${() => showAll(true)}>Show all ${edges.length}</button></p>`}`;
}
