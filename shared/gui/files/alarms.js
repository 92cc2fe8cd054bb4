// Shows alarms with the control plane's own texts: what is wrong with calls, why, and what to do.
import { html, useEffect, useRef, useState } from './preact.js';
import { Cause } from './cause.js';
import { Skippable } from './keyboard.js';
import { ServiceLinks } from './links.js';
import { useLive } from './live.js';
import { plural, rate } from './numbers.js';
import { Ago, Badge, Words, to } from './parts.js';
import { Service, keyOf, mapOf, pageOf, qualified, whyOf } from './services.js';
import { moment } from './times.js';

/** Maximum number of callers or services that a card names. */
const NAMED = 4;

const alarmKey = ({ what, mesh, service }) => `${what} ${keyOf(mesh, service)}`;

/** Returns the services that an alarm is about. An alarm about an ingress has several. */
export const servicesOf = ({ service, services }) => services ?? [service];

/** Whether an alarm is confirmed and not yet recovering. */
export const isAcute = ({ certain, recovering }) => certain && recovering === undefined;

/** Polls the alarms of one mesh, or of all. `alarms` is missing before the first answer, and if the control plane counts no calls. */
export function useAlarms(mesh) {
  const { answer, error } = useLive(`/traffic/alarms${mesh ? `?mesh=${encodeURIComponent(mesh)}` : ''}`);
  // The order does not depend on the figures, so that no button moves while they change.
  const alarms = answer?.alarms.toSorted((a, b) => b.certain - a.certain || Boolean(a.root) - Boolean(b.root)
    || Date.parse(a.since) - Date.parse(b.since) || alarmKey(a).localeCompare(alarmKey(b)));
  return { alarms, error: error?.status === 404 ? undefined : error };
}

/** Returns the class that colours a group of alarms. */
export const kindOf = (alarms) => (alarms.some(isAcute) ? 'bad' : alarms.length ? 'fair' : 'good');

function wordOf({ certain, recovering, root }) {
  if (recovering !== undefined) return 'recovering';
  if (!certain) return 'notice';
  return root ? 'consequence' : 'alarm';
}

const Title = ({ alarm, isOver }) => html`<${Badge} kind=${isOver ? 'good' : kindOf([alarm])}>${isOver ? 'over' : wordOf(alarm)}<//>
  ${' '}${alarm.summary}${alarm.mesh !== 'default' && html` <span class="quiet">in mesh ${alarm.mesh}</span>`}`;

function Links({ alarm: { mesh, service, what, services = [], callers = [] } }) {
  // Link to Why only if a caller and its service are known. An alarm with several services and several callers does not say who calls which.
  const caller = (services.length < 2 || callers.length === 1) && callers[0];
  const links = [
    [caller && whyOf({ mesh, from: caller, to: service }), 'Why?'],
    [mapOf(mesh, service), 'Show on the map'],
    [services.length < 2 && pageOf(mesh, service), `Service ${qualified(service.name, service.namespace)}`],
  ];
  return html`<span class="links">${links.filter(([href]) => href).map(([href, text]) => html`<a href=${href}>${text}</a> `)}</span>
    ${services.length < 2 && html`<${ServiceLinks} mesh=${mesh} service=${service} failed=${what !== 'slow'} />`}`;
}

const firstOf = (items, total, show) => html`${items.slice(0, NAMED).map((item, at) => html`${at > 0 && ', '}${show(item)}`)}${total > NAMED && ', …'}`;

function Details({ alarm }) {
  const { mesh, callers = [], callerCount = callers.length, services, since, callsPerSecond, reason, advice } = alarm;
  const caller = ({ zone, namespace, workload }) => html`<a href=${to('traffic', workload)}>${qualified(workload, namespace)}</a> in ${zone}`;
  return html`<p><${Words} text=${reason} /></p>
    ${advice && html`<p><b>What to do:</b> <${Words} text=${advice} /></p>`}
    <p class="quiet">since ${moment(since)}, <${Ago} time=${since} /> · ${rate(callsPerSecond)} calls/s ·
      ${' '}${plural(callerCount, 'caller')}: ${firstOf(callers, callerCount, caller)}
      ${services && html` · ${plural(services.length, 'service')}:
        ${' '}${firstOf(services, services.length, (service) => html`<${Service} mesh=${mesh} service=${service} />`)}`}</p>
    <p><${Links} alarm=${alarm} /></p>`;
}

/** Groups the alarms that have the same cause, because one rollback ends all of them. */
function casesOf(alarms) {
  const cases = Map.groupBy(alarms, (alarm) => (alarm.cause ? `revision ${alarm.cause.revision}` : alarmKey(alarm)));
  return [...cases].map(([key, all]) => ({ key, all }));
}

/** Screen readers name at most this many alarms at once. */
const SPOKEN = 3;

/** Tells screen readers once when an alarm begins or ends. New figures cause no announcement. */
function Announcer({ alarms }) {
  const [text, say] = useState('');
  const known = useRef(new Set());
  const keys = alarms?.map((alarm) => `${alarm.certain} ${alarmKey(alarm)}`);
  useEffect(() => {
    if (!keys || (!keys.length && !known.current.size)) return;
    const begun = alarms.filter((_, at) => !known.current.has(keys[at])).slice(0, SPOKEN);
    const words = begun.map(({ certain, summary }) => `${certain ? 'Alarm' : 'Notice'}: ${summary}.`);
    known.current = new Set(keys);
    say(words.join(' ') || `An alarm or notice is over. Still open: ${alarms.length}.`);
  }, [keys?.join()]);
  return html`<p class="unseen" role="status">${text}</p>`;
}

/** Shows a card for each alarm. `alarms` is missing while they are unknown. */
export function Alarms({ alarms }) {
  const [rolledBack, remember] = useState([]);
  const now = casesOf(alarms ?? []);
  // A user who has rolled a change back wants to see the result. The alarm stops naming that change before the result arrives.
  const over = rolledBack.filter(({ key }) => !now.some((other) => other.key === key)).map((one) => ({ ...one, isOver: true }));
  const Case = ({ key, all, isOver }) => html`<section key=${key} class="case ${isOver ? 'good' : kindOf(all)} ${all[0].root ? 'consequence' : ''}">
    ${all.map((alarm) => html`<h3><${Title} alarm=${alarm} isOver=${isOver} /></h3>${!isOver && html`<${Details} alarm=${alarm} />`}`)}
    ${all[0].cause && html`<${Cause} alarm=${all[0]} onStart=${() => remember((old) => [...old.filter((one) => one.key !== key), { key, all }])} />`}
  </section>`;
  const cases = [...now, ...over];
  // Put the cards with a cause in their own column, so that other cards do not move their button. If there are none, that column holds the root causes.
  const hasCause = ({ all }) => Boolean(all[0].cause);
  const isFirst = cases.some(hasCause) ? hasCause : ({ all }) => !all[0].root;
  const columns = [cases.filter(isFirst), cases.filter((one) => !isFirst(one))];
  return html`<${Announcer} alarms=${alarms} />
    ${cases.length > 0 && html`<h2 class="unseen">What is wrong</h2><${Skippable} size=${cases.length} stops=${8} what="alarms">
      <div class="cases">${columns.map((column, at) => column.length > 0 && html`<div key=${at}>${column.map(Case)}</div>`)}</div><//>`}`;
}

/** Lists alarms in short form, for pages with another main topic. */
export const AlarmLines = ({ alarms }) => html`<${Announcer} alarms=${alarms} />
  ${alarms?.length > 0 && html`<div class="lines ${kindOf(alarms)}">
    <${Skippable} size=${alarms.length} stops=${3} what="alarms"><ul>${alarms.map((alarm) => html`<li key=${alarmKey(alarm)}>
      <b><${Title} alarm=${alarm} /></b> <span class="whole quiet">began <${Ago} time=${alarm.since} /></span>
      <div><${Words} text=${alarm.reason} /></div><${Links} alarm=${alarm} />
      ${alarm.cause && html`<a href="#/traffic">See the change, and roll it back</a>`}</li>`)}</ul><//></div>`}`;
