// Shows the health of a zone, proxy or service. The control plane determines it, and the pages only display it.
import { html } from './preact.js';
import { useLive } from './live.js';
import { Ago, Badge, Words } from './parts.js';

/** The pause between two health requests, in milliseconds. Each request makes the control plane read every proxy. */
const PAUSE = 4_000;

const COLOURS = { online: 'good', degraded: 'fair', behind: 'bad', failing: 'bad', offline: 'bad' };
const WORST_FIRST = ['failing', 'offline', 'behind', 'degraded', 'unknown'];

/** Returns the class that colours a state. */
export const colourOf = (state) => COLOURS[state] ?? 'quiet';

/** Whether a state is a fault. */
export const isFault = (state) => ['fair', 'bad'].includes(colourOf(state));

/** Returns the place of a state in a list that begins with the worst. */
export const rankOf = (state) => (WORST_FIRST.includes(state) ? WORST_FIRST.indexOf(state) : WORST_FIRST.length);

const inMesh = (mesh) => (mesh ? `?mesh=${encodeURIComponent(mesh)}` : '');

/** Polls `GET /_health` for one mesh, or for all. */
export const useReport = (mesh) => useLive(`/_health${inMesh(mesh)}`, { pause: PAUSE });

/** Polls `GET /_health/services` for one mesh, or for all. */
export const useServices = (mesh) => useLive(`/_health/services${inMesh(mesh)}`, { pause: PAUSE });

/** Returns the newest connection of a proxy's or a zone's insight. */
export function lastConnection(insight) {
  const all = insight?.subscriptions ?? [];
  return all.findLast((one) => one.connectTime && !one.disconnectTime) ?? all.at(-1);
}

/** Shows a state, its reason, and how long ago it began. */
export const Health = ({ of: { state = 'unknown', reason, since } = {} }) => html`<${Badge} kind=${colourOf(state)}>${state}<//>
  ${reason && html` <${Words} text=${reason} />`}${since && html` <${Ago} time=${since} />`}`;
