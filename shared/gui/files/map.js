// The map, on its own page and on the Overview: who calls whom in the last minute, and where a chain of failures begins.
import { html, useEffect, useRef, useState } from './preact.js';
import { Alarms, incidentsOf, servicesOf, useAlarms } from './alarms.js';
import { Drawing } from './drawing.js';
import { EdgePairs, edgeKey } from './edges.js';
import { excerptOf, faultsOf } from './excerpt.js';
import { graphOf } from './graph.js';
import { Health, useReport, useServices } from './health.js';
import { ServiceLinks } from './links.js';
import { useLive } from './live.js';
import { count, plural } from './numbers.js';
import { Problem, to } from './parts.js';
import { idOf, pageOf, parseKri, titleOf } from './services.js';
import { Findings, Headline } from './verdict.js';
import { useWays, withWays } from './ways.js';

/** The API gives at most this many edges. */
const SIZE = 1_000;

/** Loads the layout library. Returns `{place, error}`. */
function useLayout() {
  const [state, set] = useState({});
  useEffect(() => {
    import('./layout.js').then(({ place }) => set({ place }), () => set({ error: new Error('The map did not load. Reload the page.') }));
  }, []);
  return state;
}

/** Polls the edges. If they do not all fit in one response, a second request adds the edges of the service `name`. */
function useEdges(name) {
  const { answer, error } = useLive(`/traffic?sort=worst&size=${SIZE}`);
  const isCut = answer?.edgeCount > answer?.edges.length;
  const { answer: near } = useLive(isCut && name ? `/traffic?service=${encodeURIComponent(name)}&size=${SIZE}` : null);
  const all = answer && new Map([...answer.edges, ...(isCut && near ? near.edges : [])].map((edge) => [edgeKey(edge), edge]));
  return { edges: all && [...all.values()], unread: isCut ? Math.max(0, answer.edgeCount - all.size) : 0, error };
}

/** A search field that opens the neighbourhood of a node. */
function Finder({ nodes }) {
  const [isUnknown, complain] = useState(false);
  const titles = new Map([...nodes.values()].map(({ id, mesh, service }) => [titleOf(mesh, service), id]));
  const sorted = [...titles.keys()].toSorted();
  const open = (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get('service').trim();
    const title = sorted.find((one) => one === text || one.startsWith(`${text} `)) ?? sorted.find((one) => one.includes(text));
    if (title) window.location.hash = to('map', titles.get(title));
    complain(!title);
  };
  return html`<form class="finder" onSubmit=${open}>
    <input name="service" list="services" required autocomplete="off" placeholder="Find a service" aria-label="Find a service" />
    <datalist id="services">${sorted.map((title) => html`<option key=${title} value=${title} />`)}</datalist>
    <button>Show</button><span role="status">${isUnknown && 'No service has such a name.'}</span></form>`;
}

const VIEWS = { all: 'all calls', faults: 'the faults and their neighbours', busiest: 'the busiest part', neighbourhood: 'one service and its neighbours' };

/** Says what the map shows, and what it leaves out. */
function Scope({ graph, excerpt: { view, nodes, arrows }, unread, hasTcp }) {
  const faults = faultsOf(graph).filter((node) => !nodes.includes(node)).length;
  const [moreNodes, moreArrows] = [graph.nodes.size - nodes.length, graph.arrows.length - arrows.length];
  const omitted = [
    moreNodes > 0 && `${plural(moreNodes, 'service')}${view === 'all' ? ' without calls' : ''}${faults ? ` (${count(faults)} with a fault)` : ''}`,
    moreArrows + unread > 0 && plural(moreArrows + unread, 'arrow'),
  ].filter(Boolean);
  return html`<p class="quiet scope">The map shows ${VIEWS[view]}: ${plural(nodes.length, 'service')}.
    ${omitted.length > 0 && ` It leaves out ${omitted.join(' and ')}.`} Select a service to see its neighbours.
    ${hasTcp && ' Dashed arrows are TCP: Ursa cannot see whether the queries in them work.'}</p>`;
}

function Centre({ node: { mesh, service, ...health } }) {
  const page = pageOf(mesh, service);
  return html`<p class="centre"><b>${page ? html`<a href=${page}>${titleOf(mesh, service)}</a>` : titleOf(mesh, service)}</b>
    ${health.state && html` <${Health} of=${health} />`} <${ServiceLinks} mesh=${mesh} service=${service} /></p>`;
}

const EMPTY = { faults: 'No service has a fault.', neighbourhood: 'This service is unknown, or it had no calls in the last minute.' };

/**
 * Polls the calls, and chooses what the map shows of them. `wanted` is `faults`, `busiest`, the id of a node, or empty for the default view. `services` is the
 * result of `useServices`. Pass the result to `MapFigure`.
 */
export function useMap(wanted, { answer: services, error: unjudged }, alarms = []) {
  const { place, error: unloaded } = useLayout();
  const { edges, unread, error } = useEdges(parseKri(wanted)?.name);
  const ways = useWays(SIZE, unread > 0 && parseKri(wanted)?.name);
  const shown = useRef(new Set());
  const graph = edges && services && graphOf({ edges, services: services.items, alarms });
  const excerpt = graph && excerptOf(graph, wanted, shown.current);
  if (excerpt) shown.current = new Set(excerpt.arrows.map(({ id }) => id));
  return { wanted, place, graph, excerpt, unread, drawn: excerpt && withWays(excerpt, graph, ways), error: error ?? unjudged ?? unloaded };
}

/** Shows the result of `useMap`, and says what it leaves out. `zones` and `maxScale` are those of `Drawing`. */
export function MapFigure({ map: { wanted, place, graph, excerpt, unread, drawn, error }, zones, maxScale }) {
  if (excerpt?.nodes.length === 0) return html`<p class="map empty">${EMPTY[excerpt.view] ?? 'No proxy has reported a call in the last minute.'}</p>`;
  if (!(excerpt && place)) return !error && html`<p class="quiet awaited">Loading…</p>`;
  return html`<div><${Drawing} place=${place} ...${drawn} zones=${zones} centre=${wanted} maxScale=${maxScale} />
    <${Scope} graph=${graph} excerpt=${excerpt} unread=${unread} hasTcp=${drawn.arrows.some(({ isOpaque }) => isOpaque)} /></div>`;
}

/** The Map page. `wanted` chooses the view, as in `useMap`. */
export function MeshMap({ wanted = '' }) {
  const { alarms } = useAlarms();
  const report = useReport();
  const map = useMap(wanted, useServices(), alarms);
  const { graph, excerpt } = map;
  const centre = graph?.nodes.get(wanted);
  const isShown = (alarm) => !centre || servicesOf(alarm).some((service) => excerpt.nodes.some(({ id }) => id === idOf(alarm.mesh, service)));
  const views = [['', 'Automatic'], ['faults', 'Faults'], ['busiest', 'Busiest']];
  return html`<div class="title"><h1>Map</h1><span class="quiet">the last minute, live</span>
      <div class="tools"><span class="choice" role="group" aria-label="View">${views.map(([view, title]) => html`
        <a class="button" href=${view ? to('map', view) : to('map')} aria-current=${view === wanted ? 'true' : undefined}>${title}</a>`)}</span>
      <${Finder} nodes=${graph?.nodes ?? new Map()} /></div></div>
    <${Problem} error=${map.error} />
    <${Headline} report=${report} alarms=${alarms}>${incidentsOf(alarms ?? [])[0]?.[0].summary}<//>
    ${centre && html`<${Centre} node=${centre} />`}
    <${MapFigure} map=${map} zones=${report.answer?.zones} />
    <${Alarms} alarms=${alarms?.filter(isShown)} />
    <${Findings} report=${report} alarms=${alarms} />
    ${excerpt?.arrows.length > 0 && html`<section><h2 id="arrows">Calls on the map</h2>
      <${EdgePairs} labelled="arrows" rows=${excerpt.arrows.flatMap((arrow) => arrow.edges)} /></section>`}`;
}
