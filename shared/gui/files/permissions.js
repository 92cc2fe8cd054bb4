// The columns that show what a MeshTrafficPermission decides, and about which callers. `ctl/src/views.rs` prints the same.
import { html } from './preact.js';
import { Badge } from './parts.js';

/** Maximum number of callers that are named for one decision. */
const NAMED = 5;

const isPermission = ({ type }) => type === 'MeshTrafficPermission';

/** Describes the callers of an entry: "web", "web.shop (GET /cart)" or "spiffe://default.*". */
function callerOf({ spiffeID: { type, value } = { type: 'Prefix', value: '' }, workload: narrowed, method, path, grpc }) {
  const [, workload, namespace, account] = value.match(/^spiffe:\/\/[^/]+\/(?:workload\/([^/]+)|ns\/([^/]+)\/sa\/([^/]+))$/) ?? [];
  const id = `${value}${type === 'Prefix' ? '*' : ''}${narrowed ? ` (${narrowed})` : ''}`;
  const name = type === 'Prefix' ? id : workload ?? (account ? `${narrowed ?? account}.${namespace}` : id);
  const where = path?.type === 'Prefix' ? `${path.value.replace(/\/+$/, '')}/*` : path?.value;
  const requests = [method, where, grpc && `/${grpc.service}/${grpc.method ?? '*'}`].filter(Boolean).join(' ');
  return requests ? `${name} (${requests})` : name;
}

/** Returns a pair of decision and callers for each decision of a policy. The denied callers come first. */
function decisionsOf(policy) {
  const rules = isPermission(policy) ? policy.spec?.rules ?? [] : [];
  const callersIn = (...lists) => [...new Set(rules.flatMap((rule) => lists.flatMap((list) => rule.default?.[list] ?? [])).map(callerOf))].toSorted();
  return [['deny', callersIn('deny')], ['allow', callersIn('allow', 'allowWithShadowDeny')]].filter(([, callers]) => callers.length > 0);
}

function Decision({ policy }) {
  const [[first] = [], second] = decisionsOf(policy);
  if (second) return html`<${Badge} kind="fair">both<//>`;
  return first === 'deny' ? html`<${Badge} kind="bad">deny<//>` : first;
}

const listed = (names) => (names.length > NAMED ? `${names.slice(0, NAMED).join(', ')} and ${names.length - NAMED} more` : names.join(', '));

const callersOf = (policy) => decisionsOf(policy)
  .map(([decision, callers], _, all) => (all.length > 1 ? `${decision} ${listed(callers)}` : listed(callers))).join('; ');

/** Returns the words by which a search finds a permission: its decisions and all its callers. */
export const permissionWords = (policy) => decisionsOf(policy).flat(2).join(' ');

/** A table shows these columns only if it has a permission. */
export const PERMISSION_COLUMNS = [
  ['Decision', (policy) => html`<${Decision} policy=${policy} />`, '', isPermission],
  ['Callers', callersOf, 'long', isPermission],
];
