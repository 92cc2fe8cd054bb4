// Adds to the map how calls travel: their protocol, mutual TLS, and the relays, egresses and authorization services on their way.
import { edgeKey } from './edges.js';
import { arrowsOf } from './graph.js';
import { useLive } from './live.js';
import { to } from './parts.js';
import { idOf } from './services.js';

/** The ways change only with the configuration, and cost more to compute than the figures. This is the pause between two reads, in milliseconds. */
const PAUSE = 10_000;
const PROTOCOLS = { http: 'HTTP', http2: 'HTTP/2', grpc: 'gRPC', tcp: 'TCP' };
const ROLES = { relay: 'to a hidden zone', egress: 'out of the mesh' };

/** Polls the ways of the worst `size` edges, or of the edges of one service. Returns them by the key of their edge. */
export function useWays(size, service) {
  const { answer } = useLive(`/traffic/ways?${new URLSearchParams({ size, ...(service && { service }) })}`, { pause: PAUSE });
  return new Map(answer?.items.map((way) => [edgeKey(way), way]));
}

/** Describes the ways of one arrow: "gRPC · mTLS". It names mutual TLS only if that is known of all of them. */
function describe(ways) {
  const protocols = [...new Set(ways.map((way) => PROTOCOLS[way?.protocol]))];
  const security = ways.every((way) => way?.mutualTls) ? 'mTLS' : ways.some((way) => way?.mutualTls === false) && 'plain';
  return { way: [protocols.length > 1 ? 'mixed' : protocols[0], security].filter(Boolean).join(' · '), isOpaque: protocols.includes('TCP') };
}

/** Returns the `nodes` and `arrows` of an excerpt, with a node for each relay, egress and authorization service. */
export function withWays(excerpt, graph, ways) {
  const nodes = new Map(excerpt.nodes.map((node) => [node.id, node]));
  const add = (mesh, service, more) => {
    const id = idOf(mesh, service);
    if (!nodes.has(id)) nodes.set(id, { id, mesh, service, ...graph.nodes.get(id), ...more });
    return id;
  };
  const [legs, checks] = [[], new Map()];
  excerpt.arrows.forEach(({ from, to: called, edges }) => edges.forEach((edge) => {
    const { relays = [], egresses = [], authorizers = [] } = ways.get(edgeKey(edge)) ?? {};
    const stop = (name) => (zone) => add(edge.mesh, { type: name, zone, name }, { purpose: ROLES[name], page: to('zones', zone) });
    // Calls that several zones answer do not all pass the relay, so their arrow stays whole.
    const relayed = Object.keys(edge.zones ?? {}).length > 1 ? [] : relays;
    const stops = [from, ...relayed.slice(0, 1).map(stop('relay')), ...egresses.map(stop('egress')), called];
    const isLeaving = (id) => egresses.length > 0 && id === called;
    legs.push(...stops.slice(1).map((id, at) => ({ edge: isLeaving(id) ? { ...edge, hasLeft: true } : edge, from: stops[at], to: id })));
    authorizers.map((service) => add(edge.mesh, service, { purpose: 'authorization service' }))
      .forEach((id) => checks.set(`${called} ${id}`, { id: `${called} ${id}`, from: called, to: id, kind: '', callsPerSecond: 0, isCheck: true }));
  }));
  // The mesh's mutual TLS ends at the egress.
  const wayOf = (edge) => ({ ...ways.get(edgeKey(edge)), ...(edge.hasLeft && { mutualTls: undefined }) });
  const arrows = arrowsOf(legs).map((arrow) => ({ ...arrow, ...describe(arrow.edges.map(wayOf)) }));
  return { nodes: [...nodes.values()], arrows: [...arrows, ...[...checks.values()].filter(({ id }) => !arrows.some((arrow) => arrow.id === id))] };
}
