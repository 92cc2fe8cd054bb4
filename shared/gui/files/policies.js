// The page Policies: the policies of all types and meshes in one list.
import { html } from './preact.js';
import { get, getAll } from './api.js';
import { CHANGED, NAMESPACE } from './lists.js';
import { Badge, LocalList, Shown, nameOf, namespaceOf, to, zoneOf } from './parts.js';
import { PERMISSION_COLUMNS, permissionWords } from './permissions.js';
import { RolloutLines } from './rollouts.js';

/** Reads the policies of each type that has any. `path` is the API path of the insight that counts them. */
async function readPolicies(path) {
  const [{ resources: counts = {} }, { resources: kinds }] = await Promise.all([get(path), get('/_resources')]);
  const used = kinds.filter((kind) => kind.policy && counts[kind.name]?.total).toSorted((a, b) => a.name.localeCompare(b.name));
  const read = async ({ path: collection }) => (await getAll(`/${collection}?size=1000`)).map((policy) => ({ ...policy, collection }));
  return (await Promise.all(used.map(read))).flat();
}

/** Describes the proxies that a policy selects: "Dataplane app=web". */
function targetOf({ spec }) {
  const { kind = 'Mesh', name, labels = {} } = spec?.targetRef ?? {};
  if (kind === 'Mesh') return 'all proxies';
  return [kind, name, ...Object.entries(labels).map(([label, value]) => `${label}=${value}`)].filter(Boolean).join(' ');
}

const hasWarning = ({ status }) => status?.conditions?.some((condition) => condition.status === 'False');

const COLUMNS = [
  ['Name', (policy) => html`<a href=${to('meshes', policy.mesh, policy.collection, policy.name)}>${nameOf(policy)}</a>
    ${hasWarning(policy) && html` <${Badge} kind="fair">warning<//>`}`],
  ['Type', ({ type }) => type],
  ['Applies to', targetOf, 'long'],
  NAMESPACE,
  ['Mesh', ({ mesh }) => mesh, '', ({ mesh }) => mesh !== 'default'],
  ['Zone', zoneOf, '', zoneOf],
  CHANGED,
  ...PERMISSION_COLUMNS,
];

const textOf = (policy) => [nameOf(policy), policy.type, targetOf(policy), namespaceOf(policy), zoneOf(policy), permissionWords(policy)].join(' ');

export const Policies = () => html`<div class="title"><h1>Policies</h1><a class="button" href=${to('apply')}>Add or change</a></div>
  <${RolloutLines} />
  <${Shown} path="/global-insight" reader=${readPolicies}>${(rows) => html`<${LocalList} rows=${rows} columns=${COLUMNS} textOf=${textOf}
    keyOf=${({ type, mesh, name }) => `${type}/${mesh}/${name}`} empty="There is no policy yet." />`}<//>`;
