// The page of a mesh, which lists its resources by type.
import { html } from './preact.js';
import { Events } from './events.js';
import { headingOf } from './lists.js';
import { Shown, Table, to, useAnswer } from './parts.js';

/** The resource types that are listed first. */
const FIRST = ['MeshService', 'MeshMultiZoneService', 'MeshExternalService', 'Dataplane', 'Workload'];

export const Meshes = () => html`<h1>Meshes</h1>
  <${Shown} path="/mesh-insights">${({ items }) => items.map(({ name }) => html`<section><h2><a href=${to('meshes', name)}>${name}</a></h2><${Kinds} mesh=${name} /></section>`)}<//>`;

/** The types in a mesh: services and proxies, policies with their number, and the others. */
function Kinds({ mesh }) {
  const { answer: insight } = useAnswer(`/mesh-insights/${encodeURIComponent(mesh)}`);
  const { answer: types } = useAnswer('/_resources');
  if (!insight || !types) return null;
  const count = (kind) => insight.resources?.[kind.name]?.total ?? 0;
  const inMesh = types.resources.filter((kind) => kind.scope === 'Mesh' && !/Insight$/.test(kind.name));
  const first = FIRST.flatMap((name) => inMesh.filter((kind) => kind.name === name));
  const policies = inMesh.filter((kind) => kind.policy);
  const others = inMesh.filter((kind) => !kind.policy && !first.includes(kind) && count(kind));
  const columns = [
    ['Type', (kind) => html`<a href=${to('meshes', mesh, kind.path)}>${headingOf(kind.path, kind)}</a>`],
    ['Number', count],
  ];
  return html`<div class="columns">
    <div><h3>Services and proxies</h3><${Table} columns=${columns} rows=${first} /></div>
    <div><h3>Policies</h3><${Table} columns=${columns} rows=${policies.filter(count)} empty="There are none." /></div>
    <div><h3>Other resources</h3><${Table} columns=${columns} rows=${others} empty="There are none." /></div>
  </div>`;
}

export const Mesh = ({ name }) => html`<h1>Mesh ${name}</h1>
  <p><a class="button" href=${to('apply')}>Add or change</a> <a class="button" href=${to('meshes', name, '_why')}>Why does a call not work?</a></p>
  <h2 class="unseen">Resources</h2>
  <${Kinds} mesh=${name} />
  <h2>Events</h2>
  <${Events} query=${`mesh=${encodeURIComponent(name)}&size=15`} />`;
