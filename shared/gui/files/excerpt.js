// Chooses the part of the graph that the map shows, so that a large mesh stays readable.
import { isFault, rankOf } from './health.js';

const MAX_NODES = 20;
const MAX_ARROWS = 28;
/** Maximum number of faults on the map. The other nodes are their neighbours. */
const MAX_FAULTS = 10;
/** The view of the faults shows at most this many healthy callers of each fault, and as many services that it calls. */
const HEALTHY_NEIGHBOURS = 2;
/** In the busiest view, the weight of an arrow that connects to the nodes already chosen is multiplied by this factor. */
const COHESION = 10;
/** The weight of an arrow that is already on the map is multiplied by this factor. Otherwise each refresh would change the map. */
const LOYALTY = 3;

const ROLES = ['root', undefined, 'consequence'];
const worstFirst = (a, b) => ROLES.indexOf(a.role) - ROLES.indexOf(b.role) || rankOf(a.state) - rankOf(b.state) || a.id.localeCompare(b.id);

/** Returns the nodes that have a fault, or whose calls fail or are refused. Each root cause comes before its consequences. */
export function faultsOf({ nodes, arrows }) {
  const hit = new Set(arrows.filter(({ kind }) => kind).map(({ to }) => to));
  const faults = [...nodes.values()].filter((node) => isFault(node.state) || node.alarm || hit.has(node.id));
  // A fault that has an alarm hurts callers now, so it comes before a service that is only offline.
  const sorted = faults.toSorted((a, b) => !a.alarm - !b.alarm || !hit.has(a.id) - !hit.has(b.id) || worstFirst(a, b));
  return [...Map.groupBy(sorted, (node) => node.chain ?? node.id).values()].flat();
}

/** Selects the nodes `seeds`, and then as many of `arrows` as fit, in their order. */
function fill(seeds, arrows) {
  const ids = new Set(seeds.map(({ id }) => id));
  const taken = [];
  for (const arrow of arrows) {
    const added = new Set([arrow.from, arrow.to].filter((id) => !ids.has(id)));
    if (taken.length < MAX_ARROWS && ids.size + added.size <= MAX_NODES) {
      added.forEach((id) => ids.add(id));
      taken.push(arrow);
    }
  }
  return { ids, arrows: taken };
}

/**
 * Orders the arrows that touch `seeds`. Arrows between two seeds come first, then one arrow per seed in each round. Healthy arrows are taken only in the first
 * `maxTurns` rounds.
 */
function around(seeds, arrows, maxTurns) {
  const ids = new Set(seeds.map(({ id }) => id));
  const turns = new Map();
  const turnOf = ({ from, to }) => {
    if (ids.has(from) && ids.has(to)) return 0;
    // Count incoming and outgoing arrows separately, so that many callers do not hide the services that a seed calls.
    const side = ids.has(to) ? `to ${to}` : `from ${from}`;
    turns.set(side, (turns.get(side) ?? 0) + 1);
    return turns.get(side);
  };
  const near = arrows.filter(({ from, to }) => ids.has(from) || ids.has(to)).map((arrow) => ({ arrow, turn: turnOf(arrow) }));
  return near.filter(({ arrow, turn }) => arrow.kind || turn <= maxTurns)
    .toSorted((a, b) => !a.arrow.kind - !b.arrow.kind || a.turn - b.turn).map(({ arrow }) => arrow);
}

/** Returns the first `MAX_ARROWS` of `arrows` by `weight`. It prefers arrows that connect to those already chosen, because isolated pairs are less useful. */
function joined(arrows, weight) {
  const [rest, ids, taken] = [new Set(arrows), new Set(), []];
  const score = (arrow) => weight(arrow) * (ids.has(arrow.from) || ids.has(arrow.to) ? COHESION : 1);
  while (rest.size && taken.length < MAX_ARROWS) {
    const best = [...rest].reduce((a, b) => (score(b) > score(a) ? b : a));
    rest.delete(best);
    ids.add(best.from).add(best.to);
    taken.push(best);
  }
  return taken;
}

/**
 * Returns the `nodes` and `arrows` to show, and the `view` that they belong to. `wanted` is `faults`, `busiest`, the id of a node, or empty for the
 * default: `all` if that fits, else the faults, else the busiest part. `shown` has the ids of the arrows that are on the map now.
 */
export function excerptOf(graph, wanted, shown) {
  const weight = ({ id, callsPerSecond }) => callsPerSecond * (shown.has(id) ? LOYALTY : 1);
  const busiest = graph.arrows.toSorted((a, b) => weight(b) - weight(a) || a.id.localeCompare(b.id));
  const badFirst = busiest.toSorted((a, b) => !a.kind - !b.kind);
  const faults = faultsOf(graph);
  const finish = (view, { ids, arrows }) => ({ view, arrows, nodes: [...ids].map((id) => graph.nodes.get(id)) });
  const near = (view, seeds, maxTurns = Infinity) => finish(view, fill(seeds, around(seeds, badFirst, maxTurns)));
  if (!wanted && faults.length <= MAX_NODES) {
    const all = fill(faults, busiest);
    if (all.arrows.length === busiest.length) return finish('all', all);
  }
  const view = wanted || (faults.length ? 'faults' : 'busiest');
  if (view === 'busiest') return finish(view, fill([], joined(busiest, weight)));
  if (view === 'faults') return near(view, faults.slice(0, MAX_FAULTS), HEALTHY_NEIGHBOURS);
  const centre = graph.nodes.get(view);
  const chain = faults.filter((node) => node !== centre && node.chain && node.chain === centre?.chain);
  return near('neighbourhood', centre ? [centre, ...chain].slice(0, MAX_FAULTS) : []);
}
