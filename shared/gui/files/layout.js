// Places the zones, nodes and arrows of the map from left to right, with dagre. Only the page Map loads this file.
import { Graph, layout } from './dagre.js';

/** The room that the label of an arrow needs. */
const LABEL = { width: 84, height: 40, labelpos: 'c' };
const SPACING = { rankdir: 'LR', nodesep: 30, ranksep: 52, edgesep: 12, marginx: 6, marginy: 6 };

const boxOf = ({ x, y, width, height }) => ({ x: x - width / 2, y: y - height / 2, width, height });
const zonesOf = (nodes) => [...new Set(nodes.map(({ zone }) => zone).filter(Boolean))];

/** Runs dagre. `span` returns the minimum number of layers that an arrow advances. */
function arrange({ nodes, arrows }, span = () => 1) {
  const graph = new Graph({ compound: true });
  graph.setGraph({ ...SPACING });
  zonesOf(nodes).forEach((zone) => graph.setNode(`zone ${zone}`, {}));
  nodes.forEach(({ id, zone, width, height }) => {
    graph.setNode(id, { width, height });
    if (zone) graph.setParent(id, `zone ${zone}`);
  });
  arrows.forEach((arrow) => graph.setEdge(arrow.from, arrow.to, { ...LABEL, minlen: span(arrow) }));
  layout(graph);
  return graph;
}

/** Returns a map from each layer's position to the width of its widest node. */
function layersOf(graph, nodes) {
  const layers = Map.groupBy(nodes.map(({ id }) => graph.node(id)), (box) => Math.round(box.x));
  return new Map([...layers].map(([position, boxes]) => [position, Math.max(...boxes.map((box) => box.width))]));
}

/**
 * Returns a `span` for `arrange` that puts a called zone after the whole zone that calls it, and not beside it. `graph` is the result of a first layout pass.
 */
function zoneAfterZone(graph, { nodes, arrows }) {
  const positions = [...layersOf(graph, nodes).keys()].toSorted((a, b) => a - b);
  const layerOf = (id) => positions.indexOf(Math.round(graph.node(id).x));
  const zones = new Map(nodes.map(({ id, zone }) => [id, zone]));
  const between = (a, b) => arrows.filter(({ from, to }) => zones.get(from) === a && zones.get(to) === b).length;
  return ({ from, to }) => {
    const [own, other] = [zones.get(from), zones.get(to)];
    if (!own || !other || between(own, other) <= between(other, own)) return 1;
    return 1 + Math.max(...nodes.filter(({ zone }) => zone === own).map(({ id }) => layerOf(id))) - layerOf(from);
  };
}

/** Returns the SVG path of an arrow. It runs straight through each layer and bends only between layers, so it crosses no node. */
function pathOf(source, target, { points, x }, layers) {
  const sign = Math.sign(target.x - source.x);
  const side = (point, size) => [point.x + (sign * size) / 2, point.y];
  const layer = (point) => layers.get(Math.round(point.x)) ?? 0;
  const stops = [
    side(source, source.width), side(source, layer(source)),
    // dagre also has points at the borders of zones. Bends between these would be so steep that arrows run along a border, on each other.
    ...points.slice(1, -1).filter((point) => layer(point) || point.x === x).flatMap((point) => [side(point, -layer(point)), side(point, layer(point))]),
    // Make the last segment straight, so that the arrowhead points at the node.
    side(target, -layer(target) - 20), side(target, -target.width),
  ];
  const text = (...pair) => pair.map((value) => value.toFixed(1)).join(' ');
  const bend = ([a, b], [c, d]) => (b === d ? `L${text(c, d)}` : `C${text((a + c) / 2, b)} ${text((a + c) / 2, d)} ${text(c, d)}`);
  return `M${text(...stops[0])}${stops.slice(1).map((stop, at) => bend(stops[at], stop)).join('')}`;
}

/**
 * Returns a function that gives the box at which an arrow leaves or enters a node. The arrows of one side get different heights, in the order in which they
 * go on, so that arrows of both directions do not lie on each other.
 */
function spreadEnds(graph, arrows) {
  const ends = arrows.filter(({ from, to }) => from !== to).flatMap(({ id, from, to }) => {
    const { points } = graph.edge(from, to);
    return [[from, points[1]], [to, points.at(-2)]].map(([node, next]) => ({ id, node, next }));
  });
  const boxes = new Map();
  Map.groupBy(ends, ({ node, next }) => `${node} ${next.x > graph.node(node).x}`).forEach((side) => {
    side.toSorted((a, b) => a.next.y - b.next.y).forEach(({ id, node }, at) => {
      const box = graph.node(node);
      boxes.set(`${id} ${node}`, { ...box, y: box.y + box.height * ((at + 1) / (side.length + 1) - 0.5) });
    });
  });
  return (id, node) => boxes.get(`${id} ${node}`);
}

/** Returns the SVG path of a service that calls itself: a loop from the node to the label and back. */
function loopOf(node, label) {
  return `M${node.x + 16} ${node.y + node.height / 2}V${label.y}H${node.x - 16}V${node.y + node.height / 2}`;
}

/**
 * Lays out a graph. `shape` has `nodes` (`{id, zone, width, height}`) and `arrows` (`{id, from, to}`).
 *
 * `room` has the `width` and `height` that the result should fit. Returns the result's `width` and `height`, the boxes of `zones` and `nodes`, and the path
 * and label position of `arrows`.
 */
export function place(shape, room) {
  const { nodes, arrows } = shape;
  const compact = arrange(shape);
  const stretched = arrange(shape, zoneAfterZone(compact, shape));
  const fit = (one) => Math.min(1, room.width / one.graph().width, room.height / one.graph().height);
  // Prefer the stretched layout even if it must be scaled down a little more, because it shows arrows between zones more clearly.
  const graph = fit(stretched) >= 0.9 * fit(compact) ? stretched : compact;
  const layers = layersOf(graph, nodes);
  const endOf = spreadEnds(graph, arrows);
  const lineOf = ({ id, from, to }) => {
    const { points, x, y } = graph.edge(from, to);
    return { x, y, path: from === to ? loopOf(graph.node(from), { x, y }) : pathOf(endOf(id, from), endOf(id, to), { points, x }, layers) };
  };
  const { width, height } = graph.graph();
  return {
    width,
    height,
    zones: new Map(zonesOf(nodes).map((zone) => [zone, boxOf(graph.node(`zone ${zone}`))])),
    nodes: new Map(nodes.map(({ id }) => [id, boxOf(graph.node(id))])),
    arrows: new Map(arrows.map((arrow) => [arrow.id, lineOf(arrow)])),
  };
}
