// Draws the map as SVG: zones as boxes, their services, and arrows with rate and errors.
import { html, useEffect, useMemo, useRef, useState } from './preact.js';
import { placeInColumn } from './column.js';
import { WORKLOAD } from './graph.js';
import { colourOf } from './health.js';
import { Skippable } from './keyboard.js';
import { count, milliseconds, plural, rate, reasons, share } from './numbers.js';
import { to } from './parts.js';
import { qualified, titleOf, typeOf, whyOf } from './services.js';
import { useZoom } from './zoom.js';

const NODE_HEIGHT = 46;
const MIN_NODE_WIDTH = 160;
/** The width of a letter in a name, in pixels, and the maximum number of letters. */
const LETTER = 9.4;
const MAX_LETTERS = 26;
const MAX_LETTERS_IN_COLUMN = 18;
/** The map shrinks or grows to fit its frame, within these factors. Below the minimum the frame scrolls. */
const MIN_SCALE = 0.7;
const MIN_SCALE_FOR_HEIGHT = 0.85;
const MAX_SCALE = 1.25;
/** The map takes at most this share of the window's height. `style.css` gives the frame a little more. */
const HEIGHT_SHARE = 0.72;
/** In a frame that is narrower than this many pixels, the map is one column. */
const NARROW = 640;

const byId = (a, b) => a.id.localeCompare(b.id);
const badLast = (a, b) => Boolean(a.kind) - Boolean(b.kind) || byId(a, b);
const shorten = (text, letters) => (text.length > letters ? `${text.slice(0, Math.max(1, letters - 1))}…` : text);
const labelOf = ({ service }, letters) => shorten(qualified(service.name, service.namespace), letters);

/** Returns the second line of a node: its trouble, or else its figures. */
function noteOf({ service, state, role, traffic, isSlow, purpose }) {
  if (role === 'root') return 'ROOT CAUSE';
  if (role === 'consequence') return 'consequence';
  const p95 = traffic?.latency ? ` · ${traffic.connectTime ? 'connect' : 'p95'} ${milliseconds(traffic.latency.p95)} ms` : '';
  if (state === 'degraded' && isSlow) return `slow${p95}`;
  if (state && !['online', 'idle'].includes(state)) return state;
  if (purpose) return purpose;
  if (typeOf(service)) return typeOf(service);
  if (service.type === WORKLOAD || !traffic) return 'no incoming calls';
  if (!traffic.calls && traffic.open) return plural(traffic.open, 'open connection');
  return `${rate(traffic.callsPerSecond)}/s${p95}`;
}

function Node({ node, box: { x, y, width, height }, letters, isCentre }) {
  const { id, mesh, service, state, reason, role, alarm, page = to('map', id) } = node;
  const words = [titleOf(mesh, service), role === 'root' ? 'root cause' : role, state, reason].filter(Boolean).join(', ');
  const kind = colourOf(state) === 'bad' ? 'bad' : alarm ?? colourOf(state);
  return html`<a class="node ${kind} ${role ?? ''}" href=${page} aria-label=${words} aria-current=${isCentre ? 'true' : undefined}
    transform="translate(${x} ${y})"><title>${words}</title>
    <rect class="ring" x="-5" y="-5" width=${width + 10} height=${height + 10} rx="11" />
    <rect class="body" width=${width} height=${height} rx="7" />
    <circle cx="14" cy="15" r="4" />
    <text class="name" x="24" y="20">${labelOf(node, letters)}</text>
    <text class="note" x="10" y="37">${noteOf(node)}</text>
  </a>`;
}

/** A line gets one pixel wider for each tenfold rate. */
const Line = ({ arrow: { kind, callsPerSecond, isOpaque, isCheck }, line }) => html`<path class="arrow ${kind}" d=${line.path} marker-end="url(#head-${kind})"
  stroke-dasharray=${isOpaque ? '7 4' : isCheck ? '2 3' : undefined} stroke-width=${Math.min(4, 1.2 + Math.log10(1 + callsPerSecond)).toFixed(1)} />`;

/** Shows the rate, the way, the retries and the errors of an arrow. The label of a bad arrow links to the page Why. */
function Label({ arrow: { kind, callsPerSecond, open, failedShare, refusedShare, retryShare, worst, way, isCheck }, line: { x, y } }) {
  const errors = kind === 'fair' || !failedShare ? refusedShare > 0 && `${share(refusedShare)} refused` : `${share(failedShare)} fail`;
  const retries = retryShare >= 0.01 && `+${share(retryShare)} retries`;
  // If there are open connections but no new calls, show the number of connections.
  const amount = !callsPerSecond && open ? `${count(open)} open` : `${rate(callsPerSecond)}/s`;
  const lines = [[isCheck ? 'asks' : amount], [way, 'way'], [retries, 'way'], [errors, 'errors']].filter(([words]) => words);
  const [width, height] = [6 + Math.max(...lines.map(([words, type]) => words.length * (type === 'way' ? 6 : 6.8))), 3 + 13 * lines.length];
  const text = html`<rect x=${x - width / 2} y=${y - height / 2} width=${width} height=${height} rx="5" />
    ${lines.map(([words, type], at) => html`<text class=${type} x=${x} y=${y - height / 2 + 12 + 13 * at}>${words}</text>`)}`;
  const why = kind && whyOf(worst);
  if (!why) return html`<g class="label ${kind}">${text}</g>`;
  const words = `Why? Calls from ${qualified(worst.from.workload, worst.from.namespace)} to ${qualified(worst.to.name, worst.to.namespace)}: ${reasons(worst) || errors}`;
  return html`<a class="label ${kind}" href=${why} aria-label=${words}><title>${words}</title>${text}</a>`;
}

function Zone({ name, health: { state, reason } = {}, box: { x, y, width, height } }) {
  const isWell = !state || state === 'online';
  // The state `failing` of a zone always means that its ingress fails.
  const title = isWell ? name : `${name}: ${state === 'failing' ? 'INGRESS FAILS' : state}`;
  return html`<g class="area ${isWell ? '' : colourOf(state)}" transform="translate(${x} ${y})"><title>Zone ${name}${reason && `: ${reason}`}</title>
    <rect width=${width} height=${height} rx="10" /><text x="10" y="15">${shorten(title, Math.floor((width - 12) / 7.5))}</text></g>`;
}

/** Returns the inner width of the element of a ref. */
function useWidth(frame) {
  const [width, set] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([{ contentRect }]) => set(contentRect.width));
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  return width;
}

/**
 * Draws the map. `place` is the layout function. `nodes` starts with the most important node. `zones` comes from `GET /_health`. `centre` is the id of the
 * selected node. The map grows to fit its frame by at most the factor `maxScale`.
 */
export function Drawing({ place, nodes, arrows, zones = [], centre, maxScale = MAX_SCALE }) {
  const frame = useRef(null);
  const room = useWidth(frame);
  const isNarrow = room < NARROW;
  const letters = isNarrow ? MAX_LETTERS_IN_COLUMN : MAX_LETTERS;
  const shape = {
    nodes: nodes.toSorted(byId).map((node) => ({
      id: node.id, zone: node.service.zone, height: NODE_HEIGHT, width: Math.max(MIN_NODE_WIDTH, 34 + LETTER * labelOf(node, letters).length),
    })),
    arrows: arrows.toSorted(byId).map(({ id, from, to: called }) => ({ id, from, to: called })),
  };
  const height = HEIGHT_SHARE * window.innerHeight;
  // Compute the layout only when the graph's shape changes, so that new statistics do not move the nodes.
  const plan = useMemo(() => room > 0 && (isNarrow ? placeInColumn : place)(shape, { width: room, height }), [room > 0, isNarrow && room, JSON.stringify(shape)]);
  const [byWidth, byHeight] = plan ? [Math.floor(room) / plan.width, height / plan.height] : [1, 1];
  const usual = Math.min(maxScale, Math.max(MIN_SCALE, Math.min(byWidth, Math.max(isNarrow ? 1 : MIN_SCALE_FOR_HEIGHT, byHeight))));
  const { scale, buttons, drag } = useZoom(frame, usual, Math.min(MAX_SCALE, byWidth, byHeight));
  // If the frame can scroll, centre the most important node in it.
  useEffect(() => {
    const first = plan && plan.nodes.get(nodes[0].id);
    if (first) frame.current.scrollTo((first.x + first.width / 2) * scale - room / 2, (first.y + first.height / 2) * scale - height / 2);
  }, [room > 0, isNarrow, nodes[0].role === 'root']);
  // Sort the nodes in the direction of the calls, which is then the order of the tab key.
  const [along, across] = isNarrow ? ['y', 'x'] : ['x', 'y'];
  const inOrder = (a, b) => plan.nodes.get(a.id)[along] - plan.nodes.get(b.id)[along] || plan.nodes.get(a.id)[across] - plan.nodes.get(b.id)[across];
  return html`<${Skippable} size=${nodes.length} what="services">${buttons}<div class="map" ref=${frame}>${plan && html`
    <svg role="group" aria-label="Map of the calls" viewBox="0 0 ${plan.width} ${plan.height}" width=${plan.width * scale} height=${plan.height * scale}
      onPointerMove=${drag}>
      <defs>${['', 'fair', 'bad'].map((kind) => html`<marker id="head-${kind}" class="head ${kind}" viewBox="0 0 10 10" refX="9" refY="5" orient="auto"
        markerUnits="userSpaceOnUse" markerWidth="11" markerHeight="11"><path d="M0 0L10 5L0 10z" /></marker>`)}</defs>
      <g>${[...plan.zones].map(([name, box]) => html`<${Zone} key=${name} name=${name} box=${box} health=${zones.find((zone) => zone.name === name)} />`)}</g>
      <g>${arrows.toSorted(badLast).map((arrow) => html`<${Line} key=${arrow.id} arrow=${arrow} line=${plan.arrows.get(arrow.id)} />`)}</g>
      <g>${nodes.toSorted(inOrder).map((node) => html`<${Node} key=${node.id} node=${node} box=${plan.nodes.get(node.id)}
        letters=${letters} isCentre=${node.id === centre} />`)}</g>
      <g>${arrows.toSorted(byId).map((arrow) => html`<${Label} key=${arrow.id} arrow=${arrow} line=${plan.arrows.get(arrow.id)} />`)}</g>
    </svg>`}</div><//>`;
}
