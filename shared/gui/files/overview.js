// The first page: how the mesh is, what needs attention, and what happened last.
import { html } from './preact.js';
import { AlarmLines, kindOf } from './alarms.js';
import { useLost } from './lost.js';
import { count, rate, share } from './numbers.js';
import { Events, Missing, Problem, Shown, Table, to, useAnswer } from './parts.js';
import { RolloutLines } from './rollouts.js';
import { useStates, useUnwell } from './states.js';

function Card({ title, href, count: { total = 0, online = total } = {}, note }) {
  const kind = online < total ? 'fair' : 'good';
  return html`<a class="card ${kind}" href=${href}><h2>${title}</h2><strong>${count(online)}</strong> ${total !== online && html`
    <span class="whole">of ${count(total)}</span>`}<p>${note}</p></a>`;
}

/** Of the programs that share this control plane's store. */
function ControlPlane() {
  const { answer } = useAnswer('/cluster');
  if (!answer) return null;
  const members = answer.members ?? [];
  const nodes = { total: members.length, online: members.filter((member) => member.healthy).length };
  return html`<${Card} title="Control plane" href="#/nodes" count=${nodes}
    note=${answer.quorum ? `nodes, at revision ${answer.revision}` : 'nodes: no majority, nothing can be changed'} />`;
}

/** Calls of the last minute. Without any, it says nothing. */
function Traffic({ alarms = [], total }) {
  if (!total) return null;
  const { callsPerSecond, failedShare } = total;
  return html`<a class="card ${kindOf(alarms)}" href="#/traffic"><h2>Traffic</h2>
    <strong>${rate(callsPerSecond)}</strong><p>calls/s, ${share(failedShare)} fail</p></a>`;
}

/** A lost proxy counts as offline. `lost`: the number of these. */
const Proxies = ({ count: { online, total }, lost }) => html`<${Card} title="Proxies" href="#/dataplanes" count=${{ online, total: total + lost }}
  note=${lost ? `online, ${count(lost)} lost in the last day` : 'online'} />`;

/** Counts the services whose calls and proxies are well. */
function Services({ total, healthOf }) {
  const unwell = useUnwell('', 'meshservices', healthOf);
  const kinds = Map.groupBy(unwell ?? [], (service) => healthOf(service).word);
  const note = unwell ? ['well', ...[...kinds].map(([word, { length }]) => `${count(length)} ${word}`)].join(', ') : 'in all';
  return html`<${Card} title="Services" href="#/meshservices" count=${{ total, online: Math.max(0, total - (unwell?.length ?? 0)) }} note=${note} />`;
}

/** `lost`: the lost proxies of all meshes. */
function online({ name, dataplanes: { online: up = 0, total = 0 } = {} }, lost) {
  return `${count(up)} of ${count(total + lost.filter(({ mesh }) => mesh === name).length)}`;
}

const meshColumns = (lost) => [
  ['Mesh', (mesh) => html`<a href=${to('meshes', mesh.name)}>${mesh.name}</a>`],
  ['Proxies online', (mesh) => online(mesh, lost)],
  ['Services', (mesh) => mesh.resources?.MeshService?.total ?? 0],
  ['Identities', (mesh) => mesh.resources?.MeshIdentity?.total ?? 'none: calls are not encrypted'],
];

export function Overview() {
  // A zone knows nothing of the others' control planes and proxies.
  const { answer: site } = useAnswer('/');
  const isGlobal = site?.mode === 'global';
  const { alarms, missing, error, total, healthOf } = useStates();
  const { lost, total: lostCount, error: failure } = useLost();
  return html`<h1>Overview</h1>
    <${Problem} error=${error ?? failure} />
    <${AlarmLines} alarms=${alarms} />
    ${isGlobal && html`<${RolloutLines} />`}
    <${Missing} missing=${missing} />
    <${Shown} path="/global-insight">${({ zones, dataplanes, services, policies }) => html`<div class="cards">
      <${Traffic} alarms=${alarms} total=${total} />
      <${ControlPlane} />
      ${isGlobal && html`<${Card} title="Zones" href="#/zones" count=${zones.controlPlanes} note="connected" />`}
      <${Proxies} count=${dataplanes.standard} lost=${lostCount} />
      <${Services} total=${services.internal.total} healthOf=${healthOf} />
      <${Card} title="Policies" href="#/meshes" count=${{ total: policies.total }} note="in all meshes" />
    </div>`}<//>
    <h2>Meshes</h2>
    <${Shown} path="/mesh-insights">${({ items }) => html`<${Table} columns=${meshColumns(lost)} rows=${items} empty="There is no mesh yet." />`}<//>
    <h2>Warnings of the last day</h2>
    <${Events} query="type=Warning&since=24h&size=5" empty="There are none." />
    <h2>Latest events</h2>
    <${Events} query="size=8" />
    <p><a href="#/events">All events</a></p>`;
}

const NODES = [
  ['Node', (node) => `${node.id}${node.thisNode ? ' (this one)' : ''}`],
  ['Address', (node) => node.address],
  ['Role', (node) => node.role],
  ['Revision', (node) => node.revision],
  ['Problem', (node) => (node.healthy ? '' : node.problem ?? 'it does not answer')],
];

export const Nodes = () => html`<h1>Nodes of this control plane</h1>
  <${Shown} path="/cluster">${({ members }) => html`<${Table} columns=${NODES} rows=${members ?? []} />`}<//>`;
