// The page of one incident, which notifications link to: its card, charts and timeline, why the call fails, and the failing requests.
import { html, useRef, useState } from './preact.js';
import { isAcute, servicesOf, useAlarms, wordOf } from './alarms.js';
import { Cause } from './cause.js';
import { Events } from './events.js';
import { ServiceLinks } from './links.js';
import { Card, useOnCall } from './on-call.js';
import { Problem, to, useAnswer } from './parts.js';
import { idOf, kriOf, mapOf, pageOf, qualified, titleOf, whyOf } from './services.js';
import { Story } from './story.js';
import { Running } from './tap.js';
import { Timeline, useRevisions } from './timeline.js';
import { Explanation } from './why.js';

const PAGES = { zones: 'Show the zone', nodes: 'Show the nodes', dataplanes: 'Show the proxies', meshes: 'Show the rollout' };
/** The lists of events and changes begin this many milliseconds before the incident. */
const BEFORE = 120_000;

const idsOf = (mesh, services = []) => services.map((service) => idOf(mesh, service));

/** Converts an alarm about calls to the form of `GET /alarms`, which lacks notices, and which a zone does not have. */
const untracked = (calls) => calls && {
  ...calls, state: wordOf(calls), called: calls.service, caller: (servicesOf(calls).length < 2 || calls.callers.length === 1) && calls.callers[0],
};

/** Finds an incident by its alarm's id or by a service's KRI. Returns its `alarm`, and as `parts` the alarms about calls that belong to it. */
function find(wanted, tracked = [], ofCalls = []) {
  const alarm = tracked.find(({ id, ended, mesh, affected }) => id === wanted || (!ended && idsOf(mesh, affected).includes(wanted)));
  const ids = alarm ? idsOf(alarm.mesh, alarm.affected) : [wanted];
  const parts = ofCalls.filter((one) => idsOf(one.mesh, [one.service, ...servicesOf(one)]).some((id) => ids.includes(id)));
  return { alarm: alarm ?? untracked(parts[0]), parts };
}

function Links({ alarm: { mesh, called, page = [] } }) {
  if (!called) return html`<p><a href=${to(...page)}>${PAGES[page[0]] ?? 'Show all checks'}</a></p>`;
  const own = pageOf(mesh, called);
  return html`<p class="links"><a href=${mapOf(mesh, called)}>Show on the map</a>
    <a href=${own ?? to('traffic')}>${own ? `Service ${qualified(called.name, called.namespace)}` : 'Show all calls'}</a>
    <${ServiceLinks} mesh=${mesh} service=${called} failed /></p>`;
}

/** Offers a tap of the service. It starts only on request, because it needs a right and is audited. */
function Requests({ mesh, called, isSlow }) {
  const [isRunning, start] = useState(false);
  if (isRunning) return html`<${Running} heading="h2" mesh=${mesh} service=${qualified(called.name, called.namespace)} failed=${!isSlow} />`;
  return html`<h2>Tap</h2><p><button onClick=${() => start(true)}>Show the ${isSlow ? '' : 'failing '}requests</button></p>`;
}

function Details({ alarm, parts, receivers }) {
  const { mesh, zone, called, caller, since, ended, code, what } = alarm;
  // A user who has rolled a change back wants to see the result. The alarm stops naming that change before the result arrives.
  const [rolledBack, remember] = useState();
  const blamed = rolledBack ?? parts.find(({ cause }) => cause);
  const kri = called && kriOf(mesh, called);
  const deploys = parts.flatMap(({ deploy }) => deploy ?? [])
    .map(({ at, instances, version }) => ({ time: at, text: `Deploy of ${instances.join(', ')}${version && `, version ${version}`}` }));
  const revisions = useRevisions({ mesh, touching: kri, isPaused: !called });
  const before = since && new Date(Date.parse(since) - BEFORE).toISOString();
  // While calls are bad, the diagnosis says which earlier change matters, if any. Afterwards it no longer does, so list all that came shortly before.
  const from = blamed || parts.some(isAcute) ? since : before;
  const meanwhile = revisions.filter(({ time }) => Date.parse(time) >= Date.parse(from) && !(Date.parse(time) > Date.parse(ended)));
  const place = zone ? { zone } : mesh && { mesh };
  const events = new URLSearchParams({ ...place, size: 10, since: before ?? '1h' });
  return html`<${Card} alarm=${alarm}><${Links} alarm=${alarm} />${blamed && html`<${Cause} alarm=${blamed} onStart=${() => remember(blamed)} />`}<//>
    ${called && html`<${Timeline} filter=${{ mesh, to: kri ?? 'passthrough' }} since=${since} marked=${[...deploys, ...revisions]}
      about=${kri ? `to ${titleOf(mesh, called)}` : 'to all outside hosts'} />`}
    <${Story} alarm=${alarm} parts=${parts} blamed=${blamed} revisions=${meanwhile} deploys=${deploys} receivers=${receivers} />
    ${kri && caller && html`<div class="title"><h2>Why <span class="quiet">a call from ${caller.workload}, now</span></h2>
        <a href=${whyOf({ mesh, from: caller, to: called })}>All steps</a></div>
      <${Explanation} mesh=${mesh} caller=${qualified(caller.workload, caller.namespace)} service=${kri} />`}
    ${kri && html`<${Requests} mesh=${mesh} called=${called} isSlow=${code === 'calls-slow' || what === 'slow'} />`}
    ${!called && html`<h2>Events</h2><${Events} query=${String(events)} />`}`;
}

/** The page of an incident. `wanted` is the id of its alarm, or the KRI of a service that it affects. */
export function Incident({ wanted }) {
  const { answer: site } = useAnswer('/');
  const { answer, error } = useOnCall(site?.mode === 'global');
  const { alarms, error: failure } = useAlarms();
  const last = useRef();
  const isLoaded = Boolean(site?.zone ? alarms : answer);
  const found = [wanted, last.current?.id].map((key) => find(key, answer?.items, alarms)).find(({ alarm }) => alarm);
  if (isLoaded && found) last.current = found.alarm;
  const shown = last.current && (found ?? { alarm: { ...last.current, id: undefined, advice: '', state: 'no longer reported' }, parts: [] });
  return html`<h1>Incident</h1><${Problem} error=${error ?? failure} />
    ${shown && html`<${Details} ...${shown} receivers=${answer?.receivers} />`}
    ${!shown && (isLoaded && alarms ? html`<p class="problem warning">There is no such alarm. Ended alarms are kept for an hour.</p>`
    : !error && html`<p class="quiet">Loading…</p>`)}`;
}
