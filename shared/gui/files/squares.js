// Zones, with a square for each service that is called: its colour is stronger with more calls. Those that fail have their names.
import { html, useState } from './preact.js';
import { isAcute, kindOf, servicesOf } from './alarms.js';
import { Skippable } from './keyboard.js';
import { count, isFailing, isRefusing, milliseconds, rate, share } from './numbers.js';
import { Badge, to, useAnswer } from './parts.js';
import { keyOf, mapOf, pageOf } from './services.js';

/** So many services of a zone all have their names. */
const NAMED = 8;
/** Shades of squares, and the factor of calls between two of them. */
const SHADES = 6;
const FACTOR = 4;

/** 1 to 6, the strongest for the most calls. */
const shade = (calls, most) => Math.max(1, SHADES - Math.floor(Math.log(most / Math.max(calls, 1)) / Math.log(FACTOR)));

/** What is wrong with a service, if anything is: `{kind, text}`. */
function troubleOf(service, alarm) {
  const kind = alarm ? kindOf([alarm]) : 'fair';
  if (alarm?.what === 'slow') return { kind, text: `p95 ${milliseconds(alarm.p95)} ms` };
  if (alarm ? alarm.what === 'failed' : isFailing(service)) return { kind, text: `${share(service.failedShare)} fail` };
  return alarm || isRefusing(service) ? { kind, text: `${share(service.refusedShare)} refused` } : null;
}

const STEPS = { ArrowRight: 'nextElementSibling', ArrowDown: 'nextElementSibling', ArrowLeft: 'previousElementSibling', ArrowUp: 'previousElementSibling' };

/** Arrows lead from square to square, so that the tab key passes a zone in one step. */
function move(event) {
  const next = event.target.closest('li')?.[STEPS[event.key]]?.firstElementChild;
  if (!next) return;
  event.preventDefault();
  next.focus();
}

/** Passthrough has no page, so it links to the map. */
const linkOf = (service) => pageOf(service.mesh, service) ?? mapOf(service.mesh, service);

const Named = ({ service, trouble }) => html`<li><a class=${trouble?.kind ?? ''} href=${linkOf(service)} title=${service.name}>
  <b>${service.name}</b> <span>${trouble?.text ?? `${rate(service.callsPerSecond)}/s`}</span></a></li>`;

function Squares({ services, most }) {
  const [shown, show] = useState(null);
  // The newest numbers of it.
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

/** In the order of their names, so that each service keeps its place. */
export function Zones({ services, alarms = [] }) {
  const { answer: site } = useAnswer('/');
  const zones = new Map();
  services.toSorted((a, b) => a.name.localeCompare(b.name)).forEach((service) => {
    const zone = service.zone ?? '';
    zones.set(zone, [...(zones.get(zone) ?? []), service]);
  });
  // The first alarm of a service is the worst.
  const byService = new Map(alarms.toReversed().flatMap((alarm) => servicesOf(alarm).map((service) => [keyOf(alarm.mesh, service), alarm])));
  const most = Math.max(...services.map(({ calls }) => calls));
  const names = [...zones.keys()].toSorted((a, b) => !a - !b || a.localeCompare(b));
  const hasSquares = [...zones.values()].some(({ length }) => length > NAMED);
  return html`<h2>Zones and services ${hasSquares && html`<span class="quiet">a square is a service; a stronger colour means more calls</span>`}</h2>
    <div class="zones">${names.map((name) => html`<${Zone} key=${name} name=${name} services=${zones.get(name)} alarms=${byService} most=${most}
      hasPage=${site?.mode === 'global'} />`)}</div>`;
}
