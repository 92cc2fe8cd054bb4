// The drain of a zone: its plan, its steps, and the buttons that start it and bring the calls back.
import { html, useState } from './preact.js';
import { changed, post } from './api.js';
import { Button } from './keyboard.js';
import { useLive } from './live.js';
import { count, milliseconds, rate, share } from './numbers.js';
import { Badge, Problem, Table, Words, useAnswer } from './parts.js';

const PHASES = {
  Draining: ['fair', 'draining'], Drained: ['fair', 'drained'], Undraining: ['fair', 'undraining'], Undrained: ['good', 'not drained'],
  Paused: ['fair', 'paused'], RolledBack: ['bad', 'rolled back'],
};

const pathOf = (zone, action) => `/zones/${encodeURIComponent(zone)}/${action}`;
const Phase = ({ phase }) => html`<${Badge} kind=${PHASES[phase]?.[0]}>${PHASES[phase]?.[1] ?? phase}<//>`;
const Warnings = ({ texts = [] }) => texts.map((text) => html`<p class="problem warning"><${Words} text=${text} /></p>`);

/** Returns a function that shows how far the zone of a name is drained. It returns nothing for a zone that gets all its calls. */
export function useDrains() {
  const { answer } = useLive('/zones/_drains');
  return (name) => {
    const drain = answer?.items.find(({ zone }) => zone === name);
    return drain && (drain.percent > 0 || drain.phase === 'Paused') && html`<${Phase} phase=${drain.phase} /> ${drain.percent} %`;
  };
}

function servedBy({ zones }) {
  const all = Object.values(zones).reduce((sum, calls) => sum + calls, 0);
  return Object.entries(zones).map(([zone, calls]) => `${zone} ${share(calls / (all || 1))}`).join(', ');
}

const REPORT = [
  ['Step', ({ name }) => name],
  ['Moved', ({ percent }) => `${percent} %`, 'number'],
  ['Calls', ({ calls }) => count(calls), 'number'],
  ['Failed', ({ failed }) => count(failed), 'number'],
  ['p99, ms', ({ p99 }) => milliseconds(p99), 'number'],
  ['Served by', servedBy],
];
const STAYS = [
  ['Name', ({ name }) => name],
  ['Mesh', ({ mesh }) => mesh],
  ['Calls/s', ({ callsPerSecond }) => rate(callsPerSecond), 'number'],
  ['Why', ({ why }) => why],
];
const MOVES = [
  ['Service', ({ name }) => name],
  ['Mesh', ({ mesh }) => mesh],
  ['To zone', ({ zone }) => zone],
  ['Instances', ({ instances }) => count(instances), 'number'],
  ['Calls/s now', ({ callsPerSecond }) => rate(callsPerSecond), 'number'],
  ['Calls/s after', ({ callsPerSecondAfter }) => rate(callsPerSecondAfter), 'number'],
];

const Plan = ({ zone, plan }) => html`
  <h3>These stay in ${zone}, and fail if you stop it</h3>
  <${Table} kind="steady" columns=${STAYS} rows=${plan.stays} empty="Nothing stays." />
  <h3>The other zones would carry</h3>
  <${Table} kind="steady" columns=${MOVES} empty="No service can move to another zone."
    rows=${plan.moves.flatMap(({ mesh, name, takers }) => takers.map((taker) => ({ mesh, name, ...taker })))} />
  ${plan.unlisted > 0 && html`<p class="quiet">${count(plan.unlisted)} more with fewer calls are not listed.</p>`}
  ${plan.gateways.length > 0 && html`<p>In the last step, these gateways report “not ready”: ${plan.gateways.join(', ')}</p>`}
  <${Warnings} texts=${[...plan.obstacles, ...plan.warnings]} />`;

/** The settings of a drain or undrain. `start` gets the request. */
function Form({ title, bake, canDrill, needsForce, isBusy, start, cancel }) {
  const submit = (event) => {
    event.preventDefault();
    const fields = new FormData(event.target);
    start({ bake: fields.get('bake') || null, for: fields.get('for') || null, now: fields.has('now'), force: fields.has('force') });
  };
  return html`<form class="tools steer" onSubmit=${submit}>
    <label>Watch each step for <input name="bake" size="4" placeholder=${bake} /></label>
    ${canDrill && html`<label>As a drill, stay drained for <input name="for" size="4" /></label>`}
    <label><input type="checkbox" name="now" /> At once, without gates</label>
    ${needsForce && html`<label><input type="checkbox" name="force" required /> Accept the warnings above</label>`}
    <button class="main" disabled=${isBusy}>${title}</button>
    <button type="button" onClick=${cancel}>Cancel</button>
  </form>`;
}

function Card({ zone, isOnline }) {
  const { answer: read, error: unread, at } = useLive(pathOf(zone, '_drain'));
  const [{ plan, isUndraining, error, isBusy, written }, set] = useState({});
  // The answer to a write is newer than the last poll.
  const status = written && written.at > at ? written.status : read;
  const send = (action, request, done) => {
    set((old) => ({ ...old, isBusy: true }));
    post(pathOf(zone, action), request).then(done, (failure) => set((old) => ({ ...old, isBusy: false, error: failure })));
  };
  const start = (action) => (request) => send(action, request, (answer) => {
    set({ written: { status: answer.status, at: new Date() } });
    changed();
  });
  if (!status) return html`<${Problem} error=${unread} />`;
  const { phase, goal, percent, running, message, report, notFollowing } = status;
  const isActive = running || phase === 'Paused';
  const form = { isBusy, cancel: () => set({ written }) };
  const bakeOf = (wanted) => (isActive && goal === wanted ? status.bake : '1m');
  const showPlan = () => send('_drain', { dryRun: true }, (answer) => set({ written, plan: answer.plan }));
  return html`<section class="case ${PHASES[phase]?.[0]}">
    <p role="status"><${Phase} phase=${phase} /> <${Words} text=${message} /></p>
    <${Warnings} texts=${notFollowing} />
    ${report.length > 0 && !plan && html`<${Table} kind="steady" columns=${REPORT} rows=${report} />`}
    ${plan && html`<${Plan} zone=${zone} plan=${plan} />
      <${Form} ...${form} title="Drain" bake=${bakeOf('Drain')} canDrill=${percent === 0} needsForce=${plan.obstacles.length > 0} start=${start('_drain')} />`}
    ${isUndraining && html`<${Warnings} texts=${isOnline ? [] : [`Zone ${zone} is offline, and may be unable to take calls.`]} />
      <${Form} ...${form} title="Undrain" bake=${bakeOf('Undrain')} needsForce=${!isOnline} start=${start('_undrain')} />`}
    <${Problem} error=${error ?? unread} />
    ${!plan && !isUndraining && html`<p class="tools steer">
      ${(percent < 100 || isActive) && html`<${Button} isBusy=${isBusy} onClick=${showPlan}>Drain…<//>`}
      ${(percent > 0 || isActive) && html`<${Button} onClick=${() => set({ written, isUndraining: true })}>Undrain…<//>`}
    </p>`}
  </section>`;
}

/** The drain on a zone's page. Only a global control plane has drains. */
export function Drain({ zone, isOnline }) {
  const { answer: site } = useAnswer('/');
  return site?.mode === 'global' && html`<h2>Drain</h2><${Card} key=${zone} zone=${zone} isOnline=${isOnline} />`;
}
