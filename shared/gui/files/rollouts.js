// Changes that go to the zones in waves: how far each one is, what its calls say, and the buttons that steer it.
import { html, useState } from './preact.js';
import { changed, post } from './api.js';
import { nameOf } from './difference.js';
import { Button } from './keyboard.js';
import { useLive } from './live.js';
import { count, milliseconds, share } from './numbers.js';
import { Ago, Badge, Missing, Problem, Table, to, useAnswer } from './parts.js';
import { written } from './yaml.js';

const PHASES = {
  Running: ['good', 'running'], Paused: ['fair', 'paused'], Succeeded: ['good', 'succeeded'], TakenBack: ['bad', 'rolled back'], Aborted: ['quiet', 'aborted'],
};
/** Resources that are named in a line. */
const NAMED = 3;

const collection = (mesh) => `/meshes/${encodeURIComponent(mesh)}/rollouts`;
const pathOf = ({ mesh, name }) => `${collection(mesh)}/${encodeURIComponent(name)}`;
const isActive = ({ status }) => ['Running', 'Paused'].includes(status?.phase);
const Phase = ({ phase }) => html`<${Badge} kind=${PHASES[phase]?.[0]}>${PHASES[phase]?.[1] ?? phase}<//>`;
const Link = ({ rollout: { mesh, name } }) => html`<a href=${to('meshes', mesh, 'rollouts', name)}>${name}</a>`;

/** "changes MeshTimeout x, deletes MeshRetry y and 3 more" */
function what({ mesh, spec: { changes } }) {
  const verb = ({ spec, replaces }) => (spec ? (replaces ? 'changes' : 'creates') : 'deletes');
  const names = changes.slice(0, NAMED).map((change) => `${verb(change)} ${nameOf({ ...change, mesh })}`);
  return names.join(', ') + (changes.length > NAMED ? ` and ${changes.length - NAMED} more` : '');
}

const CALLS = [
  ['Calls', ([title]) => title],
  ['Count', ([, figures]) => count(figures.calls), 'number'],
  ['Failed', ([, figures]) => share(figures.failedShare), 'number'],
  ['Refused', ([, figures]) => share(figures.refusedShare), 'number wide'],
  ['p99, ms', ([, figures]) => milliseconds(figures.latency?.p99), 'number'],
];

const Calls = ({ calls }) => html`
  ${calls.findings.map((finding) => html`<p class="problem warning">${finding}</p>`)}
  <${Table} kind="steady" columns=${CALLS} rows=${[['with the changes', calls.with], ['before the wave', calls.before], ['without the changes', calls.without]]} />
  <${Missing} missing=${calls.missing} />`;

const Waves = ({ progress: { waves, wave } }) => html`<ol class="waves">${waves.map((zones, at) => html`
  <li class=${at < wave ? 'begun' : ''} aria-current=${at + 1 === wave ? 'step' : undefined}>${zones}</li>`)}</ol>`;

function Active({ rollout }) {
  const { answer: progress, error: unread } = useLive(`${pathOf(rollout)}/_progress`);
  const [{ error, isBusy, isAsking }, set] = useState({});
  const { phase, message } = rollout.status;
  const steer = (action) => {
    set({ isBusy: true });
    post(`${pathOf(rollout)}/${action}`).then(() => set({}), (failure) => set({ error: failure })).then(changed);
  };
  const Action = ({ action, kind, children }) => html`<${Button} class=${kind} isBusy=${isBusy} onClick=${() => steer(action)}>${children}<//>`;
  return html`<section class="case ${PHASES[phase][0]}">
    <h3><${Link} rollout=${rollout} /> <${Phase} phase=${phase} /></h3>
    <p class="quiet">It ${what(rollout)}.</p>
    <p>${phase === 'Running' && progress?.phase === phase ? progress.summary : message}</p>
    ${progress && html`<${Waves} progress=${progress} />`}
    ${progress?.calls && html`<${Calls} calls=${progress.calls} />`}
    <${Problem} error=${error ?? unread} />
    ${isAsking && html`<p role="status" class="problem warning">The next wave begins now, although this one has not passed.</p>`}
    <p class="tools steer">
      ${Action({ action: '_abort', kind: 'main', children: 'Roll back' })}
      ${Action(phase === 'Paused' ? { action: '_resume', children: 'Resume' } : { action: '_pause', children: 'Pause' })}
      <${Button} isBusy=${isBusy} onClick=${() => (isAsking ? steer('_promote') : set({ isAsking: true }))}>${isAsking ? 'Promote now' : 'Promote…'}<//>
    </p>
  </section>`;
}

const ENDED = [
  ['Rollout', (rollout) => html`<${Link} rollout=${rollout} />`],
  ['End', (rollout) => html`<${Phase} phase=${rollout.status.phase} />`],
  ['When', (rollout) => html`<${Ago} time=${rollout.modificationTime} />`],
  ['Why', (rollout) => rollout.status.message, 'long'],
];

/** All rollouts, the one with the newest step first. */
function useRollouts() {
  const { answer, error } = useAnswer('/rollouts?size=1000');
  return { error, all: answer?.items.toSorted((a, b) => Date.parse(b.modificationTime) - Date.parse(a.modificationTime)) };
}

export function Rollouts() {
  const { all, error } = useRollouts();
  const active = all?.filter(isActive).toSorted((a, b) => a.name.localeCompare(b.name));
  return html`<h1>Rollouts</h1>
    <${Problem} error=${error} />
    ${all && html`<h2>Now</h2>
      ${!active.length && html`<p>No rollout is running. Start one on the page <a href="#/apply">Apply</a>, or with <code>ursactl apply --rollout</code>.</p>`}
      <div class="cases">${active.map((rollout) => html`<${Active} key=${pathOf(rollout)} rollout=${rollout} />`)}</div>
      <h2>Ended</h2>
      <${Table} kind="list" columns=${ENDED} rows=${all.filter((rollout) => !isActive(rollout))} keyOf=${pathOf} empty="There are none." />`}`;
}

/** One line for each active rollout. */
export function RolloutLines() {
  const active = useRollouts().all?.filter(isActive) ?? [];
  return active.length > 0 && html`<ul class="missing">${active.map(({ name, status }) => html`
    <li><a href="#/rollouts">Rollout ${name}</a>: ${status.message}</li>`)}</ul>`;
}

/** Starts a rollout. `changes`: those of a dry run. `plan`: the hash of a plan that must still be true. */
export function StartRollout({ changes, plan }) {
  const [{ error, isBusy }, set] = useState({});
  const start = (event) => {
    event.preventDefault();
    set({ isBusy: true });
    const request = {
      ...Object.fromEntries(new FormData(event.target)),
      plan,
      put: changes.filter(({ after }) => after).map(({ after }) => written(after)),
      delete: changes.filter(({ after }) => !after).map(({ type, mesh, name }) => ({ type, mesh, name })),
    };
    const mesh = changes.find((change) => change.mesh)?.mesh ?? 'default';
    post(collection(mesh), request).then(() => { window.location.hash = '#/rollouts'; }, (failure) => set({ error: failure }));
  };
  return html`<form class="tools" onSubmit=${start}>
      <label>Or in waves: <input name="waves" required placeholder="east 10%; east; rest" /></label>
      <label>watch each for <input name="bake" required size="4" defaultValue="5m" /></label>
      <button disabled=${isBusy}>Roll out</button>
    </form>
    <${Problem} error=${error} />`;
}
