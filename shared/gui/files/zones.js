// Zones: whether they are connected, and have the newest changes.
import { html } from './preact.js';
import { Ago, Events, Facts, List, Shown, to, useAnswer } from './parts.js';
import { Health, connection, zoneHealth } from './health.js';
import { Proxies } from './lists.js';

function Changes({ zone }) {
  if (!zone) return null;
  if (zone.applied) return 'has all';
  return zone.reports === false ? 'does not tell' : `at revision ${zone.stored ?? 'none'}`;
}

export function Zones() {
  // Only a global control plane knows this.
  const { answer } = useAnswer('/zones/_applied');
  const applied = Object.fromEntries((answer?.zones ?? []).map((zone) => [zone.name, zone]));
  const columns = [
    ['Zone', (zone) => html`<a href=${to('zones', zone.name)}>${zone.name}</a>`],
    ['Status', (zone) => html`<${Health} of=${zoneHealth(zone)} />`],
    ['Changes', (zone) => html`<${Changes} zone=${applied[zone.name]} />`],
    ['Connected', (zone) => html`<${Ago} time=${connection(zone.zoneInsight).last?.connectTime} />`],
  ];
  return html`<h1>Zones</h1><${List} path="/zones/_overview" columns=${columns} empty="No zone has joined. “ursactl zone enroll” lets one in." />`;
}

export const Zone = ({ name }) => html`<h1>Zone ${name}</h1>
  <${Shown} path=${`/zones/${encodeURIComponent(name)}/_overview`}>${(zone) => {
    const { last } = connection(zone.zoneInsight);
    return html`<${Facts} facts=${[
      ['Status', html`<${Health} of=${zoneHealth(zone)} />`],
      ['Connected', html`<${Ago} time=${last?.connectTime} />`],
      ['Version', last?.version?.kumaCp?.version],
      ['Known since', html`<${Ago} time=${zone.creationTime} />`],
    ]} />`;
  }}<//>
  <h2>Proxies</h2>
  <${Proxies} zone=${name} empty="It has no proxies." />
  <h2>Events</h2>
  <${Events} query=${`zone=${encodeURIComponent(name)}&size=20`} />`;
