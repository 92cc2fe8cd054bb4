// The page Alarms, which notifications link to: one card for each incident, with a form to acknowledge it.
import { html, useState } from './preact.js';
import { post } from './api.js';
import { Button } from './keyboard.js';
import { useLive } from './live.js';
import { plural } from './numbers.js';
import { Ago, Badge, Missing, Problem, Words, to } from './parts.js';

/** Minimum time between two polls, in milliseconds. Each poll runs the checks of all zones. */
const PAUSE = 4_000;
const COLOURS = { critical: 'bad', warning: 'fair', recovering: 'fair', unknown: 'quiet', resolved: 'good' };
const PAGES = { map: 'Show on the map', zones: 'Show the zone', nodes: 'Show the nodes', dataplanes: 'Show the proxies', meshes: 'Show the rollout' };

/** Shows who takes care of an alarm, or the form to do so. */
function Acknowledgement({ alarm }) {
  const [{ isBusy, error, changed, at }, set] = useState({});
  // A poll that began before the change does not have it, so the response to the change counts for a while.
  const { acknowledged } = changed && Date.now() < at + 2 * PAUSE ? changed : alarm;
  const submit = async (event) => {
    event.preventDefault();
    if (isBusy) return;
    const body = acknowledged ? undefined : Object.fromEntries(new FormData(event.target));
    set({ isBusy: true, changed, at });
    try {
      set({ changed: await post(`/alarms/${encodeURIComponent(alarm.id)}/${acknowledged ? '_unacknowledge' : '_acknowledge'}`, body), at: Date.now() });
    } catch (refusal) {
      set({ error: refusal });
    }
  };
  return html`<form class="tools acknowledgement" onSubmit=${submit}>
      ${acknowledged
    ? html`<span role="status"><b>Acknowledged</b> <${Ago} time=${acknowledged.at} />${acknowledged.by && ` by ${acknowledged.by}`}${
      acknowledged.comment && `: ${acknowledged.comment}`}</span>`
    : html`<input name="comment" maxlength="300" autocomplete="off" placeholder="Comment (optional)" aria-label="Comment" />`}
      <${Button} class=${acknowledged ? '' : 'main'} isBusy=${isBusy}>${acknowledged ? 'Unacknowledge' : 'Acknowledge'}<//>
    </form>
    <${Problem} error=${error} />${error?.status === 403 && html`<p><a href="#/login">Log in</a> as a user who has a role.</p>`}`;
}

function Card({ alarm }) {
  const { id, state, severity, summary, reason, advice, mesh, since, ended, notified, page } = alarm;
  const word = state === 'firing' ? severity : state;
  return html`<section class="case ${COLOURS[word]}">
    <h3><${Badge} kind=${COLOURS[word]}>${word}<//> <${Words} text=${summary} /></h3>
    ${state === 'unknown' && html`<p>The zone or node that reported this does not respond, so the problem may still exist.</p>`}
    ${reason && html`<p><${Words} text=${reason} /></p>`}
    ${advice && !ended && html`<p><b>What to do:</b> <${Words} text=${advice} /></p>`}
    <p class="quiet"><a href=${to('alarms', id)}>${id}</a>${mesh && mesh !== 'default' && ` · mesh ${mesh}`}
      ${since && html` · began <${Ago} time=${since} />`}${ended && html` · ended <${Ago} time=${ended} />`}
      ${notified.length > 0 && ` · sent to ${notified.join(', ')}`}</p>
    ${!ended && html`<p><a href=${to(...page)}>${PAGES[page[0]] ?? 'Show all checks'}</a></p><${Acknowledgement} alarm=${alarm} />`}
  </section>`;
}

const Cards = ({ title, alarms }) => alarms.length > 0 && html`<h2>${title}</h2>
  <div class="cases">${alarms.map((alarm) => html`<${Card} key=${alarm.id} alarm=${alarm} />`)}</div>`;

function Receivers({ receivers }) {
  if (!receivers.length) return html`<p class="quiet">Nobody is notified. Set <code>notifications.receivers</code> at the global control plane.</p>`;
  return receivers.map(({ name, problem }) => problem && html`<p class="problem warning">Notifications do not reach ${name}: ${problem}</p>`);
}

function AlarmList({ items, unlisted, missing, receivers, wanted }) {
  const { linked = [], open = [], resolved = [] } = Object.groupBy(items, ({ id, ended }) => (id === wanted ? 'linked' : ended ? 'resolved' : 'open'));
  const isCalm = items.every(({ ended }) => ended);
  return html`${wanted && !linked.length && html`<p class="problem warning">There is no alarm ${wanted}. Resolved alarms are kept for an hour.</p>`}
    ${isCalm && (missing.length ? html`<p>No alarm is known.</p>` : html`<p class="done" role="status">There is no open alarm.</p>`)}
    <${Receivers} receivers=${receivers} /><${Missing} missing=${missing} />
    <${Cards} title="Alarm ${wanted}" alarms=${linked} />
    <${Cards} title=${linked.length ? 'Other open alarms' : 'Open'} alarms=${open} />
    ${unlisted > 0 && html`<p class="quiet">The list leaves out ${plural(unlisted, 'problem')}.</p>`}
    <${Cards} title="Resolved" alarms=${resolved} />`;
}

/** The page Alarms. `wanted` is the id of the alarm to show first. */
export function OnCall({ wanted }) {
  const { answer, error } = useLive('/alarms', { pause: PAUSE });
  return html`<div class="title"><h1>Alarms</h1><span class="quiet">bad calls, failed checks and rollbacks, live</span></div>
    <${Problem} error=${error} />
    ${answer ? html`<${AlarmList} ...${answer} wanted=${wanted} />` : !error && html`<p class="quiet">Loading…</p>`}`;
}
