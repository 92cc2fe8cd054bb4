// The Traffic page: current alarms, then all services and their callers.
import { html, useState } from './preact.js';
import { Alarms, useAlarms } from './alarms.js';
import { Edges } from './edges.js';
import { useReport } from './health.js';
import { useLive } from './live.js';
import { Matrix } from './matrix.js';
import { plural, rate, share } from './numbers.js';
import { OutsideHosts } from './outside.js';
import { Problem, useAnswer } from './parts.js';
import { kriOf, qualified } from './services.js';
import { Zones } from './squares.js';
import { Timeline } from './timeline.js';
import { clock } from './times.js';
import { Findings, Headline } from './verdict.js';

/** The initial number of edges and services per request. It grows up to `MAX_SIZE`. */
const SIZE = 100;
const MAX_SIZE = 1_000;

const Nothing = () => html`<section><h2>No calls in the last minute</h2>
  <p>Envoy proxies report their calls within seconds, sidecars of kuma-dp within half a minute.</p>
  <p>If there should be calls, look whether <a href="#/dataplanes">the proxies</a> are online.</p></section>`;

const Totals = ({ picture: { total, serviceCount } }) => [
  `${rate(total.callsPerSecond)} calls/s`, `${share(total.failedShare)} fail`, `${share(total.refusedShare)} refused`, `${plural(serviceCount, 'service')} called`,
].map((text) => html`<span class="figure quiet">${text}</span> `);

/** Chooses a mesh, if there are several. */
function MeshChoice({ mesh, choose }) {
  const { answer } = useAnswer('/meshes?size=100');
  if (!(answer?.total > 1)) return null;
  return html`<label class="quiet">Mesh <select value=${mesh} onChange=${(event) => choose(event.target.value)}>
    <option value="">all</option>${answer.items.map(({ name }) => html`<option value=${name}>${name}</option>`)}
  </select></label>`;
}

/** The Traffic page. `searched` is the initial search text: the name of a service or workload. */
export function Traffic({ searched = '' }) {
  const [isPaused, pause] = useState(false);
  const [sort, choose] = useState('worst');
  const [size, resize] = useState(SIZE);
  const [mesh, limit] = useState('');
  const [text, write] = useState(searched);
  const query = new URLSearchParams({ sort, ...(mesh && { mesh }) });
  const { answer: picture, path, error, at } = useLive(isPaused ? null : `/traffic?${query}&size=${size}`);
  const { alarms, error: failure } = useAlarms(mesh);
  const report = useReport(mesh);
  // Request enough items that every service gets a square.
  const needed = Math.min(MAX_SIZE, Math.ceil((picture?.serviceCount ?? 0) / SIZE) * SIZE);
  if (needed > size) resize(needed);
  // If the text is a whole name, let the control plane filter by it. That also finds edges beyond the size limit of a response.
  const wanted = text.trim().toLowerCase();
  const named = picture?.services.find(({ name, namespace }) => [name, qualified(name, namespace)].includes(wanted));
  const service = wanted === searched || named ? wanted : '';
  const about = [service ? `to and from ${service}` : 'of all services', mesh && `in mesh ${mesh}`].filter(Boolean).join(' ');
  return html`
    <div class="title"><h1>Traffic</h1>
      <span class="quiet">${(isPaused || error) && at ? `as it was at ${clock(at)}` : 'the last minute, live'}</span>
      <${MeshChoice} mesh=${mesh} choose=${limit} />
      <button aria-pressed=${isPaused} onClick=${() => pause(!isPaused)}>Pause</button></div>
    <${Problem} error=${error ?? failure} />
    <${Headline} report=${report} alarms=${alarms}>${picture && html`<${Totals} picture=${picture} />`}<//>
    <${Alarms} alarms=${alarms} isShort />
    <${Findings} report=${report} alarms=${alarms} />
    ${!picture && !error && html`<p class="quiet">Loading…</p>`}
    ${picture && !picture.edgeCount && html`<${Nothing} />`}
    ${picture?.edgeCount > 0 && html`<${Zones} services=${picture.services} alarms=${alarms} />`}
    ${picture && html`<${Timeline} filter=${{ ...(mesh && { mesh }), ...(service && { service }) }} about=${about}
      touching=${named && kriOf(named.mesh, named)} isPaused=${isPaused} />`}
    ${picture?.edgeCount > 0 && html`
      <div class="beside">
        <${Edges} picture=${picture} path=${path} query=${query} choose=${choose} search=${{ text, write, wanted, service }} />
        ${picture.zones.length > 1 && html`<${Matrix} zones=${picture.zones} />`}
      </div>
      <${OutsideHosts} mesh=${mesh} isPaused=${isPaused} />`}`;
}
