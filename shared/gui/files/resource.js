// The page of one resource: its content, what it applies to, and its events.
import { html, useState } from './preact.js';
import { apply, getText, read } from './api.js';
import { Callers, ProxyCalls, ServiceState, ServiceTimeline } from './callers.js';
import { Conditions } from './conditions.js';
import { Editor } from './editor.js';
import { Events } from './events.js';
import { Health, lastConnection } from './health.js';
import { NAMESPACE, headingOf } from './lists.js';
import { Ago, Facts, Problem, Shown, Table, isWritable, nameOf, namespaceOf, to, useAnswer, usePaths, zoneOf } from './parts.js';
import { RolloutLines } from './rollouts.js';
import { useRevisionOf } from './runs.js';
import { collectionOf, isService } from './services.js';
import { dateAndClock } from './times.js';
import { toYaml, written } from './yaml.js';

const PROXY = [
  ['Proxy', (proxy) => html`<a href=${to('meshes', proxy.mesh, 'dataplanes', proxy.name)}>${nameOf(proxy)}</a>`],
  NAMESPACE,
  ['Zone', zoneOf],
];

/** Lists the proxies that a policy or a service selects. */
const Proxies = ({ title, path }) => html`<h2>${title}</h2>
  <${Shown} path=${`${path}?size=50`}>${({ items, total }) => html`
    <${Table} columns=${PROXY} rows=${items} empty="None." />${total > items.length && html`<p class="quiet">and ${total - items.length} more</p>`}`}<//>`;

const Hostnames = ({ path }) => html`<h2>Called by these names</h2>
  <${Shown} path=${`${path}/_hostnames`}>${({ items }) => html`<${Table} rows=${items} empty="It has none." columns=${[
    ['Name', ({ hostname }) => html`<code>${hostname}</code>`],
    ['In zone', ({ zones }) => (zones ?? []).map((zone) => zone.name).join(', ')],
  ]} />`}<//>`;

/** Shows the merged policy rules of a proxy. `only` limits them to one policy type, which is then shown in full. */
function Rules({ path, title, only, empty }) {
  const paths = usePaths();
  // Each rule of an inbound has its own origin.
  const origins = ({ origin, rules = [] }) => {
    const all = (origin ?? rules.flatMap((rule) => rule.origin ?? [])).map(({ resourceMeta }) => resourceMeta);
    return [...new Map(all.map((policy) => [policy.name, policy])).values()];
  };
  const link = (policy) => (paths[policy.type] ? html`<a href=${to('meshes', policy.mesh, paths[policy.type], policy.name)}>${nameOf(policy)}</a>` : nameOf(policy));
  const rows = ({ type, proxyRule, toResourceRules = [], inboundRules = [] }) => [
    ...(proxyRule ? [{ type, about: 'the proxy', rule: proxyRule }] : []),
    ...inboundRules.map((rule) => ({ type, about: `incoming, port ${rule.inbound?.port ?? ''}`, rule })),
    ...toResourceRules.map((rule) => ({ type, about: `calls to ${rule.resourceMeta.type} ${nameOf(rule.resourceMeta)}`, rule })),
  ];
  const conf = ({ conf: said, rules = [] }) => {
    const all = [said ?? rules.map((rule) => rule.conf)].flat();
    return toYaml(all.length === 1 ? all[0] : all);
  };
  return html`<h2>${title}</h2>
    <${Shown} path=${`${path}/_rules`}>${({ rules }) => html`<${Table} kind="list" rows=${rules.filter(({ type }) => !only || type === only).flatMap(rows)} empty=${empty} columns=${[
      ...(only ? [] : [['Type', ({ type }) => type]]),
      ['About', ({ about }) => about],
      ['From', ({ rule }) => origins(rule).map((policy, at) => html`${at > 0 && ', '}${link(policy)}`)],
      ['Rule', ({ rule }) => html`<details open=${Boolean(only)}><summary>what it says</summary><pre>${conf(rule)}</pre></details>`, 'long'],
    ]} />`}<//>`;
}

/** Shows who may call a service. It reads the permissions of one of the service's proxies, and assumes that the others have the same. */
function Permissions({ path }) {
  const { answer } = useAnswer(`${path}/_dataplanes?size=1`);
  const [proxy] = answer?.items ?? [];
  return proxy && html`<${Rules} path=${`/meshes/${[proxy.mesh, 'dataplanes', proxy.name].map(encodeURIComponent).join('/')}`} title="Who may call it"
    only="MeshTrafficPermission" empty="Nobody if the mesh has identities, everybody if it has none." />`;
}

const QUESTIONS = [['xds', 'Configuration'], ['clusters', 'Endpoints'], ['stats', 'Statistics'], ['certs', 'Certificates']];

/** Shows buttons that query the proxy's running Envoy, and the response. */
function Envoy({ path }) {
  const [{ answer, error, asked }, set] = useState({});
  const ask = (question) => getText(`${path}/${question}`).then((text) => set({ asked: question, answer: text }), (failure) => set({ error: failure }));
  return html`<h2>Ask its Envoy</h2>
    <p class="tools">${QUESTIONS.map(([question, title]) => html`<button aria-pressed=${asked === question} onClick=${() => ask(question)}>${title}</button>`)}</p>
    <${Problem} error=${error} />${answer !== undefined && html`<pre class="tall" tabindex="0">${answer}</pre>`}`;
}

const Revision = ({ proxy }) => useRevisionOf()(proxy) ?? 'unknown';

/** Shows a proxy's health, revision, connection time, certificate expiry and Envoy version. */
const Proxy = ({ path }) => html`<${Shown} path=${`${path}/_overview`}>${(proxy) => {
  const last = lastConnection(proxy.dataplaneInsight);
  const { mTLS } = proxy.dataplaneInsight ?? {};
  return html`<${Facts} facts=${[
    ['Status', html`<${Health} of=${proxy.health} />`],
    ['Runs revision', html`<${Revision} proxy=${proxy} />`],
    ['Connected', html`<${Ago} time=${last?.connectTime} />`],
    ['Certificate until', mTLS?.certificateExpirationTime && dateAndClock(mTLS.certificateExpirationTime)],
    ['Envoy', last?.version?.envoy?.version],
  ]} />`;
}}<//>`;

/** Describes the resources that a deletion also removes, counted by type. */
function others(changes) {
  const counts = {};
  changes.forEach(({ type }) => { counts[type] = (counts[type] ?? 0) + 1; });
  return Object.entries(counts).map(([type, count]) => `${count} ${type}`).join(', ');
}

/** Deletes a resource after the user confirms. Returns whether it was deleted. */
async function drop(kind, { mesh, name }, title) {
  const wanted = JSON.stringify({ delete: [{ type: kind.name, mesh, name }] });
  const seen = await apply(wanted, { dryRun: true });
  const more = others(seen.changes.filter((change) => change.type !== kind.name || change.name !== name));
  const lines = [`Delete ${kind.singularDisplayName} ${title}?`, more && `This is deleted with it: ${more}`, ...(seen.warnings ?? [])];
  if (!window.confirm(lines.filter(Boolean).join('\n\n'))) return false;
  await apply(wanted, { seen });
  return true;
}

/** The page of one resource. `path` is its API path, and `collection` is the path segment of its type. */
export function Resource({ path, collection }) {
  const { answer: types } = useAnswer('/_resources');
  const { answer: resource, error } = useAnswer(path);
  const [edited, edit] = useState(null);
  const [failure, fail] = useState(null);
  const kind = types?.resources.find((type) => type.path === collection);
  const may = (access) => kind && `/who-am-i/access?${new URLSearchParams({ access, type: kind.name, mesh: resource?.mesh ?? '', name: resource?.name ?? '' })}`;
  const { answer: update } = useAnswer(resource && may('UPDATE'));
  const { answer: site } = useAnswer('/');
  if (!resource) return html`<${Problem} error=${error} />`;
  // A resource can be edited only at the control plane that owns it. A generated resource cannot be edited, because the edit would be overwritten.
  const { 'kuma.io/origin': origin = 'zone', 'kuma.io/managed-by': maker } = resource.labels ?? {};
  const canChange = update?.allowed && isWritable(kind) && !maker && origin === site?.mode;
  // Dataplanes have no history at the global control plane, which keeps them only as observed state.
  const hasPast = kind && !(collection === 'dataplanes' && site?.mode === 'global');
  const past = hasPast && to(...['history', kind.name, resource.mesh, resource.name].filter(Boolean));
  const back = resource.mesh ? to('meshes', resource.mesh, collection) : to(collection);
  const remove = () => drop(kind, resource, nameOf(resource)).then((isGone) => { if (isGone) window.location.hash = back; }, fail);
  // Open the editor on a fresh copy of the resource, and remember its revision.
  const change = () => read(path).then(({ body, headers }) => {
    edit({ text: toYaml(written(body)), read: { revision: headers.get('ursa-revision'), history: headers.get('ursa-history') } });
  }, fail);
  return html`
    <p class="quiet"><a href=${back}>${headingOf(collection, kind)}</a></p>
    <h1>${nameOf(resource)}</h1>
    <${Problem} error=${error ?? failure} />
    ${kind?.policy && html`<${RolloutLines} resource=${resource} />`}
    <${Conditions} of=${resource} />
    ${collection === 'dataplanes' && html`<${Proxy} path=${path} />`}
    ${isService(collection) && html`<${ServiceState} resource=${resource} />`}
    <${Facts} facts=${[
      ['Zone', zoneOf(resource)],
      ['Namespace', namespaceOf(resource)],
      ['Changed', html`<${Ago} time=${resource.modificationTime} />${past && html` · <a href=${past}>history</a>`}`],
      ['Made', html`<${Ago} time=${resource.creationTime} />`],
    ]} />
    ${isService(collection) && html`<${Callers} resource=${resource} /><${ServiceTimeline} resource=${resource} />`}
    ${collection === 'dataplanes' && html`<${ProxyCalls} resource=${resource} /><${Rules} path=${path} title="Policies that apply" empty="There are none." />`}
    <h2>Definition</h2>
    ${canChange && html`<p class="tools"><button onClick=${edited ? () => edit(null) : change}>${edited ? 'Close' : 'Change'}</button> <button onClick=${remove}>Delete</button></p>`}
    ${edited ? html`<${Editor} ...${edited} />` : html`<pre>${toYaml(written(resource))}</pre>`}
    ${collection === 'dataplanes' && html`<${Envoy} path=${path} />`}
    ${kind?.policy && html`<${Proxies} title="Proxies that it applies to" path=${`${path}/_resources/dataplanes`} />`}
    ${isService(collection) && html`<${Hostnames} path=${path} />`}
    ${collection === 'meshservices' && html`<${Proxies} title="Its proxies" path=${`${path}/_dataplanes`} /><${Permissions} path=${path} />`}
    ${isService(collection) && html`<p><a href=${to('meshes', resource.mesh, '_why')}>Why does a call not work?</a></p>`}
    <h2>Events</h2>
    ${kind && html`<${Events} query=${`size=10&subject=${[kind.name, resource.mesh, resource.name].filter(Boolean).map(encodeURIComponent).join('/')}`} />`}`;
}

/** The page of a service that is named by its KRI. */
export const ByKri = ({ kri }) => html`<${Shown} path=${`/_kri/${encodeURIComponent(kri)}`}>${({ type, mesh, name }) => {
  const collection = collectionOf(type);
  return html`<${Resource} collection=${collection} path=${`/meshes/${[mesh, collection, name].map(encodeURIComponent).join('/')}`} />`;
}}<//>`;
