// Parts of a service's page: its state, its alarms, and who calls it.
import { html, useState } from './preact.js';
import { Alarms } from './alarms.js';
import { CALLER, EdgeTable, FIGURES } from './edges.js';
import { Health } from './health.js';
import { useLive } from './live.js';
import { Missing, Problem } from './parts.js';
import { keyOf, kriOf, serviceOf } from './services.js';
import { useStates } from './states.js';
import { Timeline } from './timeline.js';

const PORT = ['Port', ({ to }) => to.port, 'wide'];

/** Callers that are shown at first. */
const SHOWN = 10;

/** The API's parameters for a service's name. Others may have the same name. */
const filterOf = (resource) => ({ mesh: resource.mesh, service: serviceOf(resource).name });

/** Shows the state of a service, and what is wrong with calls to it. `resource`: the service's. */
export function ServiceState({ resource }) {
  const { alarms, alarmsOf, healthOf, error } = useStates(filterOf(resource));
  return html`<p id="state"><${Health} of=${healthOf(resource)} /></p>
    <${Problem} error=${error} />
    <${Alarms} alarms=${alarms && alarmsOf(resource)} />`;
}

export const ServiceTimeline = ({ resource }) => html`
  <${Timeline} filter=${{ mesh: resource.mesh, to: kriOf(resource.mesh, serviceOf(resource)) }} about="to this service" />`;

/** `resource`: the service's. */
export function Callers({ resource }) {
  const { mesh } = resource;
  const [isWhole, showAll] = useState(false);
  const key = keyOf(mesh, serviceOf(resource));
  const { answer, error } = useLive(`/traffic?${new URLSearchParams(filterOf(resource))}&sort=calls`);
  // Calls that a workload of this name makes are in the answer, too.
  const edges = answer?.edges.filter((edge) => keyOf(mesh, edge.to) === key) ?? [];
  // Without this the control plane has no numbers at all.
  if (error && !answer) return error.status === 404 ? null : html`<${Problem} error=${error} />`;
  return html`
    <h2 id="callers">Who calls it <span class="quiet">in the last minute</span></h2>
    <${Missing} missing=${answer?.missing} />
    ${!answer && html`<p class="quiet">Loading…</p>`}
    ${answer && html`<${EdgeTable} labelled="callers" columns=${[CALLER, PORT, ...FIGURES]} rows=${isWhole ? edges : edges.slice(0, SHOWN)}
      what=${isWhole} empty="Nobody, as far as proxies report it." />`}
    ${!isWhole && edges.length > SHOWN && html`<p><button onClick=${() => showAll(true)}>Show all ${edges.length}</button></p>`}`;
}
