// Lays out the map for a narrow screen: the services in one column, and the arrows in lanes beside it.

/** The margin of the map, the padding of a zone, the height of a zone's title, and the gap between boxes. All sizes are in pixels. */
const MARGIN = 2;
const PADDING = 6;
const TITLE = 22;
const GAP = 10;
/** The height that a node needs for each incoming arrow with its label, and for all outgoing arrows together. */
const INCOMING = 44;
const OUTGOING = 14;
/** The width of the labels between the column and the lanes. */
const LABEL = 104;
/** The distance between two lanes. It shrinks to the minimum if the lanes would not fit. */
const LANE = 12;
const MIN_LANE = 4;
const RADIUS = 4;

/** Sorts callers before the services that they call, as far as cycles allow. */
function inCallOrder({ nodes, arrows }) {
  const [visited, sorted] = [new Set(), []];
  const visit = (node) => {
    if (visited.has(node)) return;
    visited.add(node);
    nodes.filter(({ id }) => arrows.some(({ from, to }) => from === id && to === node.id)).forEach(visit);
    sorted.push(node);
  };
  nodes.forEach(visit);
  return sorted;
}

/** Returns the lane of each caller. `spans` has the `top` and `bottom` of a caller's arrows. Callers share a lane if their arrows do not meet. */
function lanesOf(spans) {
  const placed = [];
  spans.toSorted((a, b) => (a.bottom - a.top) - (b.bottom - b.top)).forEach((span) => {
    const taken = placed.filter(({ top, bottom }) => top < span.bottom + GAP && span.top < bottom + GAP).map(({ lane }) => lane);
    placed.push({ ...span, lane: spans.findIndex((_, lane) => !taken.includes(lane)) });
  });
  return new Map(placed.map(({ from, lane }) => [from, lane]));
}

/** Lays out a graph within the width of `room`. Its arguments and its result are those of `place` in layout.js. */
export function placeInColumn(shape, room) {
  const width = Math.max(...shape.nodes.map((node) => node.width));
  const [zones, nodes, ends] = [new Map(), new Map(), new Map()];
  let y = MARGIN;
  Map.groupBy(inCallOrder(shape), ({ zone }) => zone).forEach((members, zone) => {
    const top = y;
    if (zone) y += TITLE;
    members.forEach(({ id, height: least }) => {
      const incoming = shape.arrows.filter(({ to }) => to === id);
      const height = Math.max(least, incoming.length * INCOMING + OUTGOING);
      incoming.forEach((arrow, at) => ends.set(arrow.id, y + (at + 0.5) * INCOMING));
      nodes.set(id, { x: MARGIN + PADDING, y, width, height });
      y += height + GAP;
    });
    if (zone) zones.set(zone, { x: MARGIN, y: top, width: width + 2 * PADDING, height: y - top });
    y += GAP;
  });
  const startOf = (id) => nodes.get(id).y + nodes.get(id).height - OUTGOING / 2;
  const lanes = lanesOf([...Map.groupBy(shape.arrows, ({ from }) => from)].map(([from, own]) => {
    const heights = [startOf(from), ...own.map(({ id }) => ends.get(id))];
    return { from, top: Math.min(...heights), bottom: Math.max(...heights) };
  }));
  const [edge, count] = [MARGIN + PADDING + width, 1 + Math.max(0, ...lanes.values())];
  const step = Math.max(MIN_LANE, Math.min(LANE, Math.floor((room.width - edge - LABEL) / count)));
  const lineOf = ({ id, from }) => {
    const [x, start, end] = [edge + LABEL + lanes.get(from) * step, startOf(from), ends.get(id)];
    const bend = Math.sign(end - start) * RADIUS;
    const path = `M${edge} ${start}H${x - RADIUS}Q${x} ${start} ${x} ${start + bend}V${end - bend}Q${x} ${end} ${x - RADIUS} ${end}H${edge}`;
    return { x: edge + LABEL / 2 + RADIUS, y: end, path };
  };
  return { width: edge + LABEL + count * step, height: y - GAP + MARGIN, zones, nodes, arrows: new Map(shape.arrows.map((arrow) => [arrow.id, lineOf(arrow)])) };
}
