// Shows the change that caused an alarm: who made it, what it changed, and a button to roll it back.
import { html } from './preact.js';
import { Changes } from './difference.js';
import { Problem, to, useAnswer } from './parts.js';
import { useRevision } from './revisions.js';
import { TakeBack } from './rollback.js';
import { moment } from './times.js';

/** Minimum score at which a change is called the probable cause. */
const PROBABLE = 0.6;
/** The delay between a change and its alarm is shown only up to this many seconds. */
const NEAR = 600;

/** Links to a revision of this control plane. */
export const Revision = ({ number }) => html`<a href=${to('history', number)}>revision ${number}</a>`;

/** Says how sure Ursa is of a cause. */
export const certaintyOf = ({ score }) => (score >= PROBABLE ? 'Probably' : 'Perhaps');

/** Whether a change was synced from a zone, rather than made by a user of the global control plane. */
const isOfZone = ({ before, after }) => (after ?? before)?.labels?.['kuma.io/origin'] === 'zone';

/** Shows who made a revision and what it changed. `since` is the time when the alarm began. */
function Difference({ revision, after, since, isGlobal, onStart }) {
  const { answer, error } = useRevision({ revision, after });
  const { answer: access } = useAnswer('/who-am-i/access');
  if (error) return html`<${Problem} error=${error} />`;
  if (!answer) return html`<p class="quiet">Reading what it changed…</p>`;
  const { time, actor } = answer;
  const changes = answer.changes.filter((change) => !isGlobal || !isOfZone(change));
  const seconds = time && Math.round((Date.parse(since) - Date.parse(time)) / 1000);
  const facts = [
    actor && `by ${actor}`,
    time && `at ${moment(time)}`,
    seconds > 0 && seconds < NEAR && `${seconds} s before it began`,
  ];
  return html`
    <p class="quiet">${facts.filter(Boolean).join(', ')}</p>
    <${Changes} changes=${changes} isShort />
    ${access?.admin && html`<${TakeBack} changes=${changes} onStart=${onStart} />`}`;
}

const Others = ({ others }) => html`<p class="quiet">Less probable:
  ${' '}${others.map(({ revision }, at) => html`${at > 0 && ', '}<${Revision} number=${revision} />`)}</p>`;

/** Shows the change that an alarm blames. `onStart` is called when the user rolls it back. */
export function Cause({ alarm: { cause, others = [], since }, onStart }) {
  const { answer: site } = useAnswer('/');
  if (!site) return null;
  // Each control plane numbers its own revisions. `zone` says whose revision this is, and is empty for the global control plane.
  const { revision, after, zone = '', touched, worse } = cause;
  const isHere = zone === (site.zone ?? '');
  return html`<div class="cause">
    <b>${certaintyOf(cause)} this change: ${isHere ? html`<${Revision} number=${revision} />` : `revision ${revision}${zone && ` of zone ${zone}`}`}</b>
    <div class="quiet">It touched ${touched} ${touched === 1 ? 'edge' : 'edges'}, and ${worse} of them ${worse === 1 ? 'is' : 'are'} worse.</div>
    ${isHere && html`<${Difference} revision=${revision} after=${after} since=${since} isGlobal=${site.mode === 'global'} onStart=${onStart} />`}
    ${isHere && others.length > 0 && html`<${Others} others=${others} />`}
    ${!isHere && html`<p>It was made ${zone ? `in zone ${zone}` : 'at the global control plane'}. Roll it back there.</p>`}
  </div>`;
}
