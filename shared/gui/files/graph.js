// Builds the graph of the map from the API's answers: a node for each service or calling workload, and an arrow for each pair that has calls.
import { kindOf, servicesOf } from './alarms.js';
import { MANY } from './numbers.js';
import { idOf } from './services.js';

/** The type of a node that only calls, and has no service. */
export const WORKLOAD = 'Workload';

const callerId = (mesh, { zone, namespace, workload }) => idOf(mesh, { type: WORKLOAD, zone, namespace, name: workload });

/** Maps each workload to the node of its service. Among several services, the one with the workload's name wins, then the first by name. */
function ownersOf(nodes) {
  const owners = new Map();
  [...nodes.values()].toSorted((a, b) => a.id.localeCompare(b.id)).forEach((node) => node.workloads?.forEach((workload) => {
    const id = callerId(node.mesh, { ...node.service, workload });
    if (!owners.has(id) || node.service.name === workload) owners.set(id, node);
  }));
  return owners;
}

/** Sums the edges between two nodes. There is one edge for each port and each calling workload. */
function arrowOf(id, parts) {
  const edges = parts.map(({ edge }) => edge);
  const sum = (field) => edges.reduce((all, edge) => all + (edge[field] ?? 0), 0);
  const calls = sum('calls');
  const [failedShare, refusedShare, retryShare] = ['failed', 'refused', 'retries'].map((field) => (calls ? sum(field) / calls : 0));
  const worst = edges.reduce((a, b) => (b.failed + b.refused > a.failed + a.refused ? b : a));
  const kind = failedShare >= MANY ? 'bad' : refusedShare >= MANY ? 'fair' : '';
  const [{ from, to }] = parts;
  return { id, from, to, edges, worst, open: sum('open'), callsPerSecond: sum('callsPerSecond'), failedShare, refusedShare, retryShare, kind };
}

/** Builds one arrow for each pair of nodes. Each of `parts` has an `edge`, and the ids `from` and `to`. */
export const arrowsOf = (parts) => [...Map.groupBy(parts, ({ from, to }) => `${from} ${to}`)].map(([id, all]) => arrowOf(id, all));

/** Sets two fields on the nodes of each alarm: `role` in the chain of failures, and `chain`, the id of the root cause. */
function markChains(alarms, nodeOf) {
  alarms.forEach((alarm) => servicesOf(alarm).forEach((service) => {
    const node = nodeOf(alarm.mesh, service);
    node.alarm ??= kindOf([alarm]);
    node.isSlow ||= alarm.what === 'slow';
    // A notice is not certain, so it names no root cause on the map.
    if (!alarm.certain) return;
    if (alarm.root) Object.assign(node, { role: 'consequence', chain: idOf(alarm.mesh, alarm.root) });
    else if (alarm.blame === 'ingress') Object.assign(node, { role: 'consequence', chain: `ingress ${service.zone}` });
  }));
  alarms.filter(({ root, certain }) => root && certain).forEach(({ mesh, root }) => {
    const node = nodeOf(mesh, root);
    node.role ??= 'root';
    node.chain ??= node.id;
  });
  // If a root cause is itself behind a failed ingress, move its consequences to the chain of that ingress too.
  alarms.filter(({ root, certain }) => root && certain).forEach(({ mesh, service, root }) => { nodeOf(mesh, service).chain = nodeOf(mesh, root).chain; });
}

/** Builds the graph: `nodes` by id, and `arrows`. `edges` comes from `GET /traffic`, and `services` from `GET /_health/services`. */
export function graphOf({ edges, services, alarms }) {
  const nodes = new Map();
  const nodeOf = (mesh, { port, ...service }) => {
    const id = idOf(mesh, service);
    if (!nodes.has(id)) nodes.set(id, { id, mesh, service });
    return nodes.get(id);
  };
  services.forEach((one) => Object.assign(nodeOf(one.mesh, one.service), one));
  const owners = ownersOf(nodes);
  const callerOf = (mesh, { workload, ...place }) => owners.get(callerId(mesh, { workload, ...place }))
    ?? nodeOf(mesh, { type: WORKLOAD, ...place, name: workload });
  const parts = edges.map((edge) => ({ edge, from: callerOf(edge.mesh, edge.from).id, to: nodeOf(edge.mesh, edge.to).id }));
  markChains(alarms, nodeOf);
  return { nodes, arrows: arrowsOf(parts) };
}
