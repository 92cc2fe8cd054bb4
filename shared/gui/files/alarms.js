// Lists the alarms about calls, one entry for each incident, with the control plane's own texts. Each entry links to the page of its incident.
import { html, useEffect, useRef, useState } from './preact.js';
import { Skippable } from './keyboard.js';
import { useLive } from './live.js';
import { count } from './numbers.js';
import { Ago, Badge, Words, to } from './parts.js';
import { idOf, keyOf, titleOf } from './services.js';

// A service can have a notice for each denial, beside its alarm.
const alarmKey = ({ what, mesh, service, blame, reason }) => `${blame === 'denial' ? reason : what} ${keyOf(mesh, service)}`;

/** Returns the services that an alarm is about. An alarm about an ingress has several. */
export const servicesOf = ({ service, services }) => services ?? [service];

/** Whether an alarm is confirmed, has calls, and is not yet recovering. */
export const isAcute = ({ certain, recovering, unknown }) => certain && !unknown && recovering === undefined;

/** Polls the alarms of one mesh, or of all. `alarms` is missing before the first answer, and if the control plane counts no calls. */
export function useAlarms(mesh) {
  const { answer, error } = useLive(`/traffic/alarms${mesh ? `?mesh=${encodeURIComponent(mesh)}` : ''}`);
  // The order does not depend on the figures, so that no button moves while they change.
  const alarms = answer?.alarms.toSorted((a, b) => b.certain - a.certain || Boolean(a.root) - Boolean(b.root)
    || Date.parse(a.since) - Date.parse(b.since) || alarmKey(a).localeCompare(alarmKey(b)));
  return { alarms, error: error?.status === 404 ? undefined : error };
}

/** Identifies the cause of an alarm that is no consequence: an ingress, a change, or its service. */
function causeOf({ mesh, service, blame, cause }) {
  if (blame === 'ingress') return `ingress ${service.zone}`;
  return blame === 'change' && cause ? `change ${cause.zone ?? ''} ${cause.revision}` : keyOf(mesh, service);
}

const KINDS = ['failed', 'refused', 'slow'];
const leadFirst = (a, b) => isAcute(b) - isAcute(a) || b.certain - a.certain || Boolean(a.root) - Boolean(b.root) || KINDS.indexOf(a.what) - KINDS.indexOf(b.what);

/**
 * Groups alarms by their root cause, as notifications do (`global-cp/src/alarms/problems/calls.rs`). Returns the alarms of each incident, with the one that
 * describes it best first. Incidents with bad calls now come before the others.
 */
export function incidentsOf(alarms) {
  const causes = new Map();
  alarms.filter(({ root, blame }) => !root && blame !== 'denial').toSorted(leadFirst).toReversed()
    .forEach((alarm) => servicesOf(alarm).forEach((service) => causes.set(keyOf(alarm.mesh, service), causeOf(alarm))));
  const groups = Map.groupBy(alarms, (alarm) => {
    if (alarm.blame === 'denial') return alarmKey(alarm);
    const root = alarm.root && keyOf(alarm.mesh, alarm.root);
    return root ? causes.get(root) ?? root : causeOf(alarm);
  });
  return [...groups.values()].map((group) => group.toSorted(leadFirst)).toSorted(([a], [b]) => isAcute(b) - isAcute(a));
}

/** Returns the class that colours a group of alarms. */
export const kindOf = (alarms) => (alarms.some(isAcute) ? 'bad' : alarms.length ? 'fair' : 'good');

/** Returns the word for an alarm's state. */
export function wordOf({ certain, recovering, root, unknown }) {
  if (unknown) return 'unknown';
  if (recovering !== undefined) return 'recovering';
  if (!certain) return 'notice';
  return root ? 'consequence' : 'alarm';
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

/** An incident names at most this many further services. */
const NAMED = 5;

/** Names the services that an incident affects, besides those of its first alarm. */
function Affected({ incident: [first, ...others] }) {
  const titlesOf = (alarm) => servicesOf(alarm).map((service) => titleOf(alarm.mesh, service));
  const own = titlesOf(first);
  const titles = [...new Set(others.flatMap(titlesOf))].filter((title) => !own.includes(title));
  return titles.length > 0 && html`<div class="affected">This also affects ${titles.slice(0, NAMED).join(', ')}${
    titles.length > NAMED && ` and ${count(titles.length - NAMED)} more`}</div>`;
}

function Entry({ incident, isShort }) {
  const [alarm] = incident;
  return html`<li><${Badge} kind=${kindOf([alarm])}>${wordOf(alarm)}<//> <a href=${to('alarms', idOf(alarm.mesh, alarm.service))}><b>${alarm.summary}</b></a>
    ${' '}<span class="whole quiet">${alarm.mesh !== 'default' && `in mesh ${alarm.mesh}, `}began <${Ago} time=${alarm.since} /></span>
    ${(!isShort || alarm.cause) && html`<div><${Words} text=${alarm.reason} /></div>`}
    <${Affected} incident=${incident} /></li>`;
}

/** Lists the incidents of `alarms`, at most `limit`. With `isShort`, it leaves out their reasons. `alarms` is missing while they are unknown. */
export function Alarms({ alarms, isShort, limit }) {
  const incidents = incidentsOf(alarms ?? []);
  const shown = incidents.slice(0, limit);
  return html`<${Announcer} alarms=${alarms} />
    ${shown.length > 0 && html`<div class="lines incidents ${kindOf(alarms)}">
      <${Skippable} size=${shown.length} what="alarms"><ul>${shown.map((incident) => html`
        <${Entry} key=${alarmKey(incident[0])} incident=${incident} isShort=${isShort} />`)}</ul><//>
      ${incidents.length > shown.length && html`<p><a href=${to('traffic')}>Show all ${count(incidents.length)}</a></p>`}</div>`}`;
}
