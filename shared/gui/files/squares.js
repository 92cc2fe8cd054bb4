// Shows each zone with a square for each called service. A stronger colour means more calls. Failing services are shown with their names.
import { html, useState } from './preact.js';
import { isAcute, kindOf, servicesOf } from './alarms.js';
import { Skippable } from './keyboard.js';
import { count, isFailing, isRefusing, milliseconds, rate, share } from './numbers.js';
import { Badge, to, useAnswer } from './parts.js';
import { keyOf, mapOf, pageOf, qualified } from './services.js';

/** If a zone has at most this many services, all are shown with their names. */
const NAMED = 8;
/** The number of shades for squares. `FACTOR` is the ratio of calls between two adjacent shades. */
const SHADES = 6;
const FACTOR = 4;

/** Returns the shade of a square, from 1 to 6. The services with the most calls get 6. */
const shade = (calls, most) => Math.max(1, SHADES - Math.floor(Math.log(most / Math.max(calls, 1)) / Math.log(FACTOR)));

/** Describes a service's problem as `{kind, text}`. Returns `null` if it has none. */
function troubleOf(service, alarm) {
  const kind = alarm ? kindOf([alarm]) : 'fair';
  if (alarm?.what === 'slow') return { kind, text: `p95 ${milliseconds(alarm.p95)} ms` };
  if (alarm ? alarm.what === 'failed' : isFailing(service)) return { kind, text: `${share(service.failedShare)} fail` };
  return alarm || isRefusing(service) ? { kind, text: `${share(service.refusedShare)} refused` } : null;
}

const STEPS = { ArrowRight: 'nextElementSibling', ArrowDown: 'nextElementSibling', ArrowLeft: 'previousElementSibling', ArrowUp: 'previousElementSibling' };

/** Moves the focus between squares with the arrow keys, so that a zone needs only one tab stop. */
function move(event) {
  const next = event.target.closest('li')?.[STEPS[event.key]]?.firstElementChild;
  if (!next) return;
  event.preventDefault();
  next.focus();
}

/** Passthrough has no page, so it links to the map. */
const linkOf = (service) => pageOf(service.mesh, service) ?? mapOf(service.mesh, service);

const nameOf = ({ name, namespace }) => qualified(name, namespace);

const Named = ({ service, trouble }) => html`<li><a class=${trouble?.kind ?? ''} href=${linkOf(service)} title=${nameOf(service)}>
  <b>${nameOf(service)}</b> <span>${trouble?.text ?? `${rate(service.callsPerSecond)}/s`}</span></a></li>`;

function Squares({ services, most }) {
  const [shown, show] = useState(null);
  // Look up the selected service again, to show its newest statistics.
  const service = services.find((one) => keyOf(one.mesh, one) === shown);
  const words = ({ name, callsPerSecond, failedShare }) => `${name}: ${rate(callsPerSecond)} calls/s, ${share(failedShare)} fail`;
  return html`<ul class="squares" aria-label="Other services. Use the arrow keys." onKeyDown=${move}
    onMouseLeave=${() => show(null)}>${services.map((one, at) => {
    const key = keyOf(one.mesh, one);
    return html`<li key=${key}><a class="shade${shade(one.calls, most)}" href=${linkOf(one)} tabindex=${at ? -1 : 0} aria-label=${words(one)}
      onMouseEnter=${() => show(key)} onFocus=${() => show(key)} onBlur=${() => show(null)}></a></li>`;
  })}</ul>
  <p class="pointed quiet" aria-hidden="true">${service ? words(service) : ' '}</p>`;
}

function Zone({ name, services, alarms, most, hasPage }) {
  const all = services.map((service) => ({ service, trouble: troubleOf(service, alarms.get(keyOf(service.mesh, service))) }));
  const isFew = all.length <= NAMED;
  const named = all.filter(({ trouble }) => trouble || isFew);
  const others = isFew ? [] : all.filter(({ trouble }) => !trouble).map(({ service }) => service);
  const ofZone = services.map((service) => alarms.get(keyOf(service.mesh, service))).filter(Boolean);
  const wrong = ofZone.filter(isAcute).length;
  const calls = services.reduce((sum, service) => sum + service.callsPerSecond, 0);
  return html`<section class="zone">
    <h3>${name && hasPage ? html`<a href=${to('zones', name)}>${name}</a>` : name || 'in no zone'}
      ${ofZone.length > 0 && html` <${Badge} kind=${wrong ? 'bad' : 'fair'}>${wrong || ofZone.length} ${wrong ? 'wrong' : 'may be wrong'}<//>`}</h3>
    <p class="quiet">${rate(calls)} calls/s · ${count(services.length)} ${services.length === 1 ? 'service' : 'services'}</p>
    ${named.length > 0 && html`<${Skippable} size=${named.length} what="services">
      <ul class="named">${named.map((one) => html`<${Named} key=${keyOf(one.service.mesh, one.service)} ...${one} />`)}</ul><//>`}
    ${others.length > 0 && html`<${Squares} services=${others} most=${most} />`}
  </section>`;
}

/** Shows the zones and their services. Services are sorted by name, so that they do not move between refreshes. */
export function Zones({ services, alarms = [] }) {
  const { answer: site } = useAnswer('/');
  const zones = new Map();
  services.toSorted((a, b) => a.name.localeCompare(b.name)).forEach((service) => {
    const zone = service.zone ?? '';
    zones.set(zone, [...(zones.get(zone) ?? []), service]);
  });
  // Keep the first alarm of each service, which is its worst.
  const byService = new Map(alarms.toReversed().flatMap((alarm) => servicesOf(alarm).map((service) => [keyOf(alarm.mesh, service), alarm])));
  const most = Math.max(...services.map(({ calls }) => calls));
  const names = [...zones.keys()].toSorted((a, b) => !a - !b || a.localeCompare(b));
  const hasSquares = [...zones.values()].some(({ length }) => length > NAMED);
  return html`<h2>Zones and services ${hasSquares && html`<span class="quiet">a square is a service; a stronger colour means more calls</span>`}</h2>
    <div class="zones">${names.map((name) => html`<${Zone} key=${name} name=${name} services=${zones.get(name)} alarms=${byService} most=${most}
      hasPage=${site?.mode === 'global'} />`)}</div>`;
}
