// Lists the alarms about calls, one line each, with the control plane's own texts. Each line links to the page of its incident.
import { html, useEffect, useRef, useState } from './preact.js';
import { Skippable } from './keyboard.js';
import { useLive } from './live.js';
import { Ago, Badge, Words, to } from './parts.js';
import { idOf, keyOf } from './services.js';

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

/** Lists alarms. With `isShort`, it leaves out their reasons. `alarms` is missing while they are unknown. */
export const Alarms = ({ alarms, isShort }) => html`<${Announcer} alarms=${alarms} />
  ${alarms?.length > 0 && html`<div class="lines ${kindOf(alarms)}">
    <${Skippable} size=${alarms.length} what="alarms"><ul>${alarms.map((alarm) => html`<li key=${alarmKey(alarm)}>
      <${Badge} kind=${kindOf([alarm])}>${wordOf(alarm)}<//> <a href=${to('alarms', idOf(alarm.mesh, alarm.service))}><b>${alarm.summary}</b></a>
      ${' '}<span class="whole quiet">${alarm.mesh !== 'default' && `in mesh ${alarm.mesh}, `}began <${Ago} time=${alarm.since} /></span>
      ${(!isShort || alarm.cause) && html`<div><${Words} text=${alarm.reason} /></div>`}</li>`)}</ul><//></div>`}`;
