// The Overview page says whether anything is wrong, and where: each incident once, the map, and the calls over time.
import { html } from './preact.js';
import { Alarms, incidentsOf, kindOf, useAlarms } from './alarms.js';
import { colourOf, isFault, rankOf, useReport, useServices } from './health.js';
import { useLost } from './lost.js';
import { MapFigure, useMap } from './map.js';
import { count, isFailing, isRefusing, rate, share } from './numbers.js';
import { Problem, Shown, Table, to, useAnswer } from './parts.js';
import { RolloutLines } from './rollouts.js';
import { Timeline } from './timeline.js';
import { Findings, Headline } from './verdict.js';

/** The page lists at most this many incidents, so that the map stays in sight. */
const INCIDENTS = 5;

function Card({ title, href, count: { total = 0, online = total } = {}, note, kind = online < total ? 'fair' : 'good' }) {
  return html`<a class="card ${kind}" href=${href}><h3>${title}</h3><strong>${count(online)}</strong> ${total !== online && html`
    <span class="whole">of ${count(total)}</span>`}<p>${note}</p></a>`;
}

/** The card that shows how many control plane nodes are healthy. */
function ControlPlane() {
  const { answer } = useAnswer('/cluster');
  if (!answer) return null;
  const members = answer.members ?? [];
  const nodes = { total: members.length, online: members.filter((member) => member.healthy).length };
  const noun = members.length === 1 ? 'node' : 'nodes';
  return html`<${Card} title="Control plane" href="#/nodes" count=${nodes}
    note=${answer.quorum ? `${noun}, at revision ${answer.revision}` : `${noun}: no majority, nothing can be changed`} />`;
}

/** The card with the calls of the last minute. `figures` has the traffic of each service. */
function Traffic({ alarms = [], figures }) {
  const sum = (field) => figures.reduce((all, one) => all + one[field], 0);
  const calls = sum('calls');
  const part = (field) => html`<span class="whole">${share(sum(field) / calls)} ${field}</span>`;
  const isBad = figures.some((one) => isFailing(one) || isRefusing(one));
  return calls > 0 && html`<a class="card ${isBad && !alarms.length ? 'fair' : kindOf(alarms)}" href="#/traffic"><h3>Traffic</h3>
    <strong>${rate(sum('callsPerSecond'))}</strong><p>calls/s, ${part('failed')}${sum('refused') > 0 && html`, ${part('refused')}`}</p></a>`;
}

/** The card that counts the proxies. `lost` is the number of lost proxies, which count as offline. */
const Proxies = ({ count: { online, total }, lost }) => html`<${Card} title="Proxies" href="#/dataplanes" count=${{ online, total: total + lost }}
  note=${lost ? `online, ${count(lost)} lost in the last day` : 'online'} />`;

/** Counts zones or services by their states. `items` have a `state`. */
function States({ title, href, items }) {
  const unwell = items.filter(({ state }) => isFault(state) || state === 'unknown').toSorted((a, b) => rankOf(a.state) - rankOf(b.state));
  const note = ['well', ...[...Map.groupBy(unwell, ({ state }) => state)].map(([state, { length }]) => `${count(length)} ${state}`)].join(', ');
  return html`<${Card} title=${title} href=${href} count=${{ total: items.length, online: items.length - unwell.length }} note=${note}
    kind=${colourOf(unwell[0]?.state ?? 'online')} />`;
}

/** Formats how many proxies of a mesh are online, as in "3 of 4". `lost` lists the lost proxies of all meshes. */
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
  // Some parts appear only at the global control plane, because a zone does not know the other zones' control planes and proxies.
  const { answer: site } = useAnswer('/');
  const isGlobal = site?.mode === 'global';
  const { alarms, error } = useAlarms();
  const report = useReport();
  const health = useServices();
  const services = health.answer;
  const map = useMap('', health, alarms);
  // A control plane that counts no calls has no routes for them.
  const countsCalls = map.error?.status !== 404;
  const worst = incidentsOf(alarms ?? [])[0]?.[0];
  const figures = services?.items.map(({ traffic }) => traffic).filter(Boolean) ?? [];
  const { lost, total: lostCount, error: failure } = useLost();
  return html`<h1 class="unseen">Overview</h1>
    <${Problem} error=${report.error ?? error ?? failure ?? (countsCalls && map.error)} />
    <div class="verdict"><${Headline} report=${report} alarms=${alarms} /></div>
    <${Alarms} alarms=${alarms} limit=${INCIDENTS} />
    <${Findings} report=${report} alarms=${alarms} />
    <${RolloutLines} />
    ${countsCalls && (map.graph || !map.error) && html`<section class="glance">
        <h2><a href=${to('map')}>Map</a> <span class="quiet">of the last minute</span></h2>
        <${MapFigure} map=${map} zones=${report.answer?.zones} maxScale=${1} /></section>
      <${Timeline} filter=${{}} about="of all services" since=${worst?.certain && worst.since} />`}
    <h2>In numbers</h2>
    <${Shown} path="/global-insight">${({ dataplanes, policies }) => html`<div class="cards">
      <${Traffic} alarms=${alarms} figures=${figures} />
      <${ControlPlane} />
      ${isGlobal && report.answer && html`<${States} title="Zones" href="#/zones" items=${report.answer.zones} />`}
      <${Proxies} count=${dataplanes.standard} lost=${lostCount} />
      ${services && html`<${States} title="Services" href="#/services" items=${services.items} />`}
      <${Card} title="Policies" href="#/policies" count=${{ total: policies.total }} note="in all meshes" />
    </div>`}<//>
    <h2>Meshes</h2>
    <${Shown} path="/mesh-insights">${({ items }) => html`<${Table} columns=${meshColumns(lost)} rows=${items} empty="There is no mesh yet." />`}<//>`;
}

const NODES = [
  ['Node', (node) => `Node ${node.id}${node.thisNode ? ' (this one)' : ''}`],
  ['Address', (node) => node.address],
  ['Role', (node) => node.role],
  ['Revision', (node) => node.revision, 'number'],
  ['Problem', (node) => (node.healthy ? '' : node.problem ?? 'it does not answer'), 'long'],
];

export const Nodes = () => html`<h1>Nodes of this control plane</h1>
  <${Shown} path="/cluster">${({ members }) => html`<${Table} kind="list" columns=${NODES} rows=${members ?? []} />`}<//>`;
