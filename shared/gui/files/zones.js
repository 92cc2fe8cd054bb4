// Shows whether each zone is connected and has the newest changes.
import { html } from './preact.js';
import { Ago, Badge, Facts, List, Shown, to, useAnswer, zoneOf } from './parts.js';
import { Drain, useDrains } from './drain.js';
import { Events } from './events.js';
import { Health, lastConnection, useReport } from './health.js';
import { Proxies } from './lists.js';

function Changes({ zone }) {
  if (!zone) return null;
  if (zone.applied) return 'has all changes';
  return zone.reports === false ? 'does not tell' : `at revision ${zone.stored ?? 'none'}`;
}

/**
 * Returns a function that gives the health of a zone. For a connected zone it prefers the health report to the zone's overview, because the report also checks
 * the ingress.
 */
function useHealth() {
  const { answer, error } = useReport();
  return (zone) => (!error && zone.health?.state === 'online' && answer?.zones.find(({ name }) => name === zone.name)) || zone.health;
}

/** Returns a function that shows the ingresses of a zone. */
function useIngresses() {
  const { answer } = useAnswer(`/dataplanes/_overview?size=1000&${new URLSearchParams({ 'filter[labels.kuma.io/listener-zoneingress]': 'enabled' })}`);
  return (zone, { state }) => {
    if (state === 'failing') return html`<${Badge} kind="bad">failing<//>`;
    if (!answer) return null;
    const own = answer.items.filter((proxy) => zoneOf(proxy) === zone.name);
    if (!own.length) return html`<span class="quiet">no ingress</span>`;
    const online = own.filter(({ health }) => health.state === 'online').length;
    if (state !== 'online') return html`<span class="quiet">unknown</span>`;
    return `${online} of ${own.length} ${own.length === 1 ? 'ingress' : 'ingresses'} online`;
  };
}

export function Zones() {
  const healthOf = useHealth();
  const ingressOf = useIngresses();
  const drainOf = useDrains();
  // Only the global control plane knows which revision each zone has stored.
  const { answer } = useAnswer('/zones/_applied');
  const applied = Object.fromEntries((answer?.zones ?? []).map((zone) => [zone.name, zone]));
  const columns = [
    ['Zone', (zone) => html`<a href=${to('zones', zone.name)}>${zone.name}</a>`],
    ['Status', (zone) => html`<${Health} of=${healthOf(zone)} />`, 'state'],
    ['Drain', (zone) => drainOf(zone.name), undefined, (zone) => drainOf(zone.name)],
    ['Ingress', (zone) => ingressOf(zone, healthOf(zone))],
    ['Changes', (zone) => html`<${Changes} zone=${applied[zone.name]} />`],
    ['Connected', (zone) => html`<${Ago} time=${lastConnection(zone.zoneInsight)?.connectTime} />`],
  ];
  return html`<h1>Zones</h1><${List} path="/zones/_overview" columns=${columns} empty="No zone has joined. “ursactl zone enroll” lets one in." />`;
}

function ZoneFacts({ zone }) {
  const health = useHealth()(zone);
  const ingressOf = useIngresses();
  const last = lastConnection(zone.zoneInsight);
  return html`<${Facts} facts=${[
    ['Status', html`<${Health} of=${health} />`],
    ['Ingress', ingressOf(zone, health)],
    ['Connected', html`<${Ago} time=${last?.connectTime} />`],
    ['Version', last?.version?.kumaCp?.version?.split('.ursa.').at(-1)],
    ['Known since', html`<${Ago} time=${zone.creationTime} />`],
  ]} />`;
}

export const Zone = ({ name }) => html`<h1>Zone ${name}</h1>
  <${Shown} path=${`/zones/${encodeURIComponent(name)}/_overview`}>${(zone) => html`<${ZoneFacts} zone=${zone} />
    <${Drain} zone=${name} isOnline=${zone.health?.state !== 'offline'} />`}<//>
  <h2>Proxies</h2>
  <${Proxies} zone=${name} empty="It has no proxies." />
  <h2>Events</h2>
  <${Events} query=${`zone=${encodeURIComponent(name)}&size=20`} />`;
