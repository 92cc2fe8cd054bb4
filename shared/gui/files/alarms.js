// What is wrong with calls, how much, and since when.
import { html, useEffect, useRef, useState } from './preact.js';
import { Cause } from './cause.js';
import { Skippable } from './keyboard.js';
import { useLive } from './live.js';
import { milliseconds, rate, reasons, share } from './numbers.js';
import { Ago, Badge, to } from './parts.js';
import { Service, keyOf, qualified } from './services.js';

/** Callers that are named. */
const CALLERS = 4;

const alarmKey = ({ what, mesh, service }) => `${what} ${keyOf(mesh, service)}`;

/** `query`: the API's parameters. `alarms` is missing while nobody knows them: before the first answer, and if the control plane has none. */
export function useAlarms(query = '') {
  const { answer, error } = useLive(`/traffic/alarms${query}`);
  // The order does not depend on the numbers, so that no button moves while they change.
  const alarms = answer?.alarms.toSorted((a, b) => b.certain - a.certain || Date.parse(a.since) - Date.parse(b.since)
    || alarmKey(a).localeCompare(alarmKey(b)));
  return { alarms, missing: answer?.missing, error: error?.status === 404 ? undefined : error };
}

/** "2 things are wrong", or "1 thing may be wrong" if there are only notices. */
export function summary(alarms) {
  const certain = alarms.filter((alarm) => alarm.certain).length;
  const number = certain || alarms.length;
  if (!number) return 'Nothing is wrong.';
  const things = number === 1 ? '1 thing' : `${number} things`;
  if (!certain) return `${things} may be wrong.`;
  return `${things} ${number === 1 ? 'is' : 'are'} wrong.`;
}

const WHAT = {
  failed: ({ share: now, usualShare }) => ['fail', share(now), share(usualShare)],
  refused: ({ share: now, usualShare }) => ['are refused (4xx)', share(now), share(usualShare)],
  slow: ({ p95, usualP95 }) => ['are slow', `p95 ${milliseconds(p95)} ms`, `${milliseconds(usualP95)} ms`],
};

/** "fail", "31 %" and "0.1 %": what is wrong, how much, and how much is usual. */
export const wordsOf = (alarm) => (WHAT[alarm.what] ?? WHAT.failed)(alarm);

export const kindOf = (alarms) => (alarms.some(({ certain }) => certain) ? 'bad' : alarms.length ? 'fair' : 'good');

function Title({ alarm, isOver }) {
  const { mesh, service, certain } = alarm;
  const [what, now, usual] = wordsOf(alarm);
  const kind = isOver ? 'good' : kindOf([alarm]);
  const places = [service.zone, mesh !== 'default' && `mesh ${mesh}`].filter(Boolean).map((place) => `in ${place} `);
  return html`<${Badge} kind=${kind}>${isOver ? 'over' : certain ? 'alarm' : 'notice'}<//>
    ${' '}Calls to <${Service} mesh=${mesh} service=${service} /> ${places}${what}:
    ${' '}<span class="whole ${isOver ? 'quiet' : kind}">${now}</span>
    ${' '}<span class="whole quiet">(usually ${usual})</span>`;
}

/** `causes`: why calls to this service fail, as Envoy counts it. */
function Details({ alarm, causes }) {
  const { callers = [], callerCount = callers.length, since, callsPerSecond } = alarm;
  const why = reasons(causes);
  return html`<p class="quiet">since ${new Date(since).toLocaleTimeString()}, <${Ago} time=${since} /> · ${rate(callsPerSecond)} calls/s ·
    ${' '}${callerCount === 1 ? 'only one caller reports this' : `${callerCount} callers`}:${' '}
    ${callers.slice(0, CALLERS).map(({ zone, namespace, workload }, at) => html`${at > 0 && ', '}
      <a href=${to('traffic', workload)}>${qualified(workload, namespace)}</a> in ${zone}`)}
    ${callerCount > CALLERS && ', …'}${why && html`<br />Envoy counted in the last minute: ${why}`}</p>`;
}

/** Alarms with the same cause are one case: a rollback of that change ends all of them. */
function casesOf(alarms) {
  const cases = new Map();
  alarms.forEach((alarm) => {
    const key = alarm.cause ? `revision ${alarm.cause.revision}` : alarmKey(alarm);
    cases.set(key, [...(cases.get(key) ?? []), alarm]);
  });
  return [...cases].map(([key, all]) => ({ key, all }));
}

/** Screen readers name at most this many alarms at once. */
const SPOKEN = 3;

/** Tells screen readers once when an alarm begins or ends. The text has no figures, so new figures cause no announcement. */
function Announcer({ alarms }) {
  const [text, say] = useState('');
  const known = useRef(new Set());
  const keys = alarms?.map((alarm) => `${alarm.certain} ${alarmKey(alarm)}`);
  useEffect(() => {
    if (!keys || (!keys.length && !known.current.size)) return;
    const begun = alarms.filter((_, at) => !known.current.has(keys[at])).slice(0, SPOKEN);
    const words = begun.map((alarm) => `${alarm.certain ? 'Alarm' : 'Notice'}: calls to ${alarm.service.name}${alarm.service.zone ? ` in ${alarm.service.zone}` : ''} ${wordsOf(alarm)[0]}.`);
    known.current = new Set(keys);
    say([...(words.length ? words : ['An alarm or notice is over.']), summary(alarms)].join(' '));
  }, [keys?.join()]);
  return html`<p class="unseen" role="status">${text}</p>`;
}

/** `alarms` is missing while nobody knows them. `services`: their newest figures, which say why calls fail. */
export function Alarms({ alarms, services = [] }) {
  const [taken, take] = useState([]);
  const causes = new Map(services.map((service) => [keyOf(service.mesh, service), service.causes]));
  const now = casesOf(alarms ?? []);
  // Who took a change back wants to see how that went, also when the alarm has ended.
  const over = taken.filter(({ key }) => !now.some((other) => other.key === key)).map((one) => ({ ...one, isOver: true }));
  const Case = ({ key, all, isOver }) => html`<section key=${key} class="case ${isOver ? 'good' : kindOf(all)}">
    ${all.map((alarm) => html`<h3><${Title} alarm=${alarm} isOver=${isOver} /></h3>
      <${Details} alarm=${alarm} causes=${causes.get(keyOf(alarm.mesh, alarm.service))} />`)}
    <${Cause} alarm=${all[0]} onDone=${() => take((old) => [...old.filter((one) => one.key !== key), { key, all }])} />
  </section>`;
  // Those with a cause are tall. They have a column of their own, so that no card moves another column.
  const hasCause = ({ all }) => Boolean(all[0].cause);
  const cases = [...now, ...over];
  const columns = [cases.filter(hasCause), cases.filter((one) => !hasCause(one))];
  return html`<${Announcer} alarms=${alarms} />
    ${cases.length > 0 && html`<h2 class="unseen">What is wrong</h2><${Skippable} size=${cases.length} what="alarms">
      <div class="cases">${columns.map((column, at) => column.length > 0 && html`<div key=${at}>${column.map(Case)}</div>`)}</div><//>`}`;
}

/** One line for each alarm, for pages about something else. */
export const AlarmLines = ({ alarms }) => html`<${Announcer} alarms=${alarms} />
  ${alarms?.length > 0 && html`<div class="lines">
    <${Skippable} size=${alarms.length} what="alarms"><ul>${alarms.map((alarm) => html`
      <li key=${alarmKey(alarm)}><${Title} alarm=${alarm} /> <span class="whole quiet">began <${Ago} time=${alarm.since} /></span></li>`)}</ul><//>
    <a href="#/traffic">What changed, and how to roll it back</a></div>`}`;
