// The timeline of an incident: its changes and deploys, its alarms, its notifications, and what people did about it.
import { html } from './preact.js';
import { Revision, certaintyOf } from './cause.js';
import { plural } from './numbers.js';
import { to, useAnswer } from './parts.js';
import { describe, useRevision } from './revisions.js';
import { pageOf } from './services.js';
import { moment } from './times.js';

/** The timeline lists at most this many changes besides the blamed one. */
const CHANGES = 8;
/** The start of an alarm is an estimate. It can lie up to this many milliseconds before the change that caused it. */
const MAX_ERROR = 5_000;

const SENT = { update: 'An update', end: 'The end of the alarm' };

const by = (actor) => actor && `, by ${actor}`;

/** Returns the entry for the change that the alarm `blamed` names, and the `others` of `revisions`. */
function useBlamedChange(blamed, revisions) {
  const { answer: site } = useAnswer('/');
  const { revision, after, zone = '' } = blamed?.cause ?? {};
  // Each control plane numbers its own revisions, and knows the time only of those.
  const isHere = Boolean(blamed && site) && zone === (site.zone ?? '');
  const { answer } = useRevision(isHere ? { revision, after } : undefined);
  if (!blamed || !site) return { others: revisions };
  const { time, actor } = isHere && answer?.revision === revision ? answer : {};
  const title = isHere ? html`<${Revision} number=${revision} />` : `revision ${revision} of ${zone ? `zone ${zone}` : 'the global control plane'}`;
  const names = blamed.changes?.map(({ type, name }) => `${type} ${name}`).join(', ');
  const text = html`<b>${certaintyOf(blamed.cause)} the cause:</b> ${title}${names && ` (${names})`}${by(actor)}`;
  return { entry: { time, word: 'before', place: 0, text }, others: revisions.filter((one) => !isHere || one.revision !== revision) };
}

/** Returns the entry for a notification that a receiver has accepted. */
const ofSent = ({ receiver, at, about }) => ({ time: at, text: `${SENT[about] ?? 'A notification'} was sent to ${receiver}` });

/** Says which receivers lack a notification about an alarm, and why. For an alarm without times of sending, it also says which have one. */
function notificationsOf({ notified = [], notifications, silence, ended }, receivers) {
  const failing = receivers.filter(({ name, problem }) => problem && !ended && !notified.includes(name));
  const failures = failing.map(({ name, problem }) => `Notifications do not reach ${name}: ${problem}`);
  if (notifications) return failures;
  if (notified.length) return [`A notification was sent to ${notified.join(', ')}`, ...failures];
  if (!receivers.length) return ['No notification was sent: there is no receiver'];
  if (silence) return ['No notification was sent: a silence covers the alarm'];
  return [ended ? 'No notification was sent' : 'No notification was sent yet', ...failures];
}

/**
 * Lists what has happened in an incident, the oldest first. `parts` are its alarms about calls, and `blamed` is the one that names a change. `revisions` are
 * the changes in its time, the newest first. `receivers` comes from `GET /alarms`, which a zone does not have.
 */
export function Story({ alarm, parts, blamed, revisions, deploys, receivers }) {
  const { escalated, acknowledged, ended } = alarm;
  const { entry: cause, others } = useBlamedChange(blamed, revisions);
  const afterChange = (start) => [cause, ...others].map((change) => change?.time).find((time) => {
    const early = Date.parse(time) - Date.parse(start);
    return early > 0 && early <= MAX_ERROR;
  }) ?? start;
  const since = afterChange(alarm.since);
  // Proxies report at different times, so a consequence can be known before its cause.
  const ofPart = (one) => ({
    time: one.root && Date.parse(one.since) < Date.parse(since) ? since : afterChange(one.since),
    text: html`<a href=${pageOf(one.mesh, one.service)}>${one.summary}</a>${one.root && ', as a consequence'}`,
  });
  const ofRevision = ({ revision, time, actor, changes }) => ({ time, text: html`Change in <${Revision} number=${revision} />: ${describe(changes)}${by(actor)}` });
  // An entry without a time has a word in its place, and follows the alarms that began together.
  const ofNotification = (text) => ({ word: since ? 'then' : 'so far', place: since ? Date.parse(since) + MAX_ERROR : 0, text });
  const placeOf = ({ time, place }) => (time ? Date.parse(time) : place);
  const entries = [
    cause,
    ...others.slice(-CHANGES).map(ofRevision),
    ...deploys,
    ...(parts.length ? parts.map(ofPart) : [{ time: since, text: 'It began' }]),
    ...(alarm.id && receivers ? notificationsOf(alarm, receivers).map(ofNotification) : []),
    { time: escalated, text: 'It got worse' },
    { time: acknowledged?.at, text: `${acknowledged?.by || 'Somebody'} acknowledged it` },
    { time: ended, text: 'The alarm ended' },
    ...(alarm.notifications ?? []).map(ofSent),
  ].filter((entry) => entry?.time || entry?.word).toSorted((a, b) => placeOf(a) - placeOf(b));
  return entries.length > 0 && html`<h2>Timeline</h2>
    <ol class="story">${entries.map(({ time, word, text }) => html`<li>
      ${time ? html`<time datetime=${time}>${moment(time)}</time>` : html`<span>${word}</span>`}<span>${text}</span></li>`)}</ol>
    ${others.length > CHANGES && html`<p class="quiet"><a href=${to('history')}>History</a> has ${plural(others.length - CHANGES, 'later change')}.</p>`}`;
}
