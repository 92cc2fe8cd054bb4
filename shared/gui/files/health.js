// Whether a zone or a proxy works, from what the control plane knows of it.
import { html } from './preact.js';
import { Ago, Badge } from './parts.js';

/** The newest connection of an insight. `isOpen`: it still is. */
export function connection(insight) {
  const all = insight?.subscriptions ?? [];
  const open = all.findLast((one) => one.connectTime && !one.disconnectTime);
  return { last: open ?? all.at(-1), isOpen: Boolean(open) };
}

/** The inbounds and listeners that take no calls, and how many there are. */
function closed({ networking = {} }) {
  const places = [...(networking.inbound ?? []), ...(networking.listeners ?? [])];
  const unready = places.filter((place) => place.state === 'NotReady' || place.health?.ready === false);
  return { unready, all: places.length };
}

export function proxyHealth({ dataplane = {}, dataplaneInsight, lost }) {
  if (lost) return { kind: 'bad', word: 'offline', why: html`lost <${Ago} time=${lost.time} />: ${lost.message}` };
  const { last, isOpen } = connection(dataplaneInsight);
  if (!isOpen) return { kind: 'bad', word: 'offline', why: last ? 'its connection ended' : 'it was never connected' };
  const { unready, all } = closed(dataplane);
  const ends = dataplaneInsight.mTLS?.certificateExpirationTime;
  const reasons = unready.map((place) => `port ${place.port} is not ready`);
  if (ends && Date.parse(ends) < Date.now()) reasons.push('its certificate has expired');
  if (!reasons.length) return { kind: 'good', word: 'online', why: '' };
  const isClosed = all > 0 && unready.length === all;
  return { kind: isClosed ? 'bad' : 'fair', word: isClosed ? 'offline' : 'degraded', why: reasons.join(', ') };
}

export function zoneHealth({ zone = {}, zoneInsight }) {
  if (zone.enabled === false) return { kind: 'quiet', word: 'disabled', why: '' };
  const { last, isOpen } = connection(zoneInsight);
  if (isOpen) return { kind: 'good', word: 'online', why: '' };
  return { kind: 'bad', word: 'offline', why: last ? 'its connection ended' : 'it was never connected' };
}

export const Health = ({ of: { kind, word, why } }) => html`<${Badge} kind=${kind}>${word}<//>${why && html` ${why}`}`;
