// Shows rollouts: the progress of their waves, their traffic statistics, and the buttons that control them.
import { html, useEffect, useState } from './preact.js';
import { changed, get, post } from './api.js';
import { Changes, nameOf } from './difference.js';
import { Events } from './events.js';
import { Button } from './keyboard.js';
import { useLive } from './live.js';
import { count, milliseconds, share } from './numbers.js';
import { Ago, Badge, Missing, Problem, Shown, Table, Words, to, useAnswer } from './parts.js';
import { written } from './yaml.js';

const PHASES = {
  Running: ['good', 'running'], Paused: ['fair', 'paused'], Succeeded: ['good', 'succeeded'], TakenBack: ['bad', 'rolled back'], Aborted: ['quiet', 'aborted'],
};
/** Maximum number of resources that a summary line names. */
const NAMED = 3;

const collection = (mesh) => `/meshes/${encodeURIComponent(mesh)}/rollouts`;
const pathOf = ({ mesh, name }) => `${collection(mesh)}/${encodeURIComponent(name)}`;
const isActive = ({ status }) => ['Running', 'Paused'].includes(status?.phase);
const Phase = ({ phase }) => html`<${Badge} kind=${PHASES[phase]?.[0]}>${PHASES[phase]?.[1] ?? phase}<//>`;
const Link = ({ rollout: { mesh, name } }) => html`<a href=${to('meshes', mesh, 'rollouts', name)}>${name}</a>`;

/** Summarizes a rollout, as in "changes MeshTimeout x, deletes MeshRetry y and 3 more". */
function what({ mesh, spec: { changes, upgrades } }) {
  if (upgrades) return 'gives proxies a new version';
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

/** Reads the resources that a rollout replaces. Returns its changes, each with the resource `before` and `after`. */
async function readChanges({ mesh, spec: { changes } }) {
  const { resources: kinds } = await get('/_resources');
  return Promise.all(changes.map(async ({ type, name, labels, spec, replaces }) => {
    const { path } = kinds.find((kind) => kind.name === type);
    const stored = replaces && await get(`/meshes/${[mesh, path, name].map(encodeURIComponent).join('/')}?revision=${replaces}`);
    const before = stored && { type, mesh, name, spec: stored.spec, labels: stored.labels };
    return { type, mesh, name, before, after: spec && { type, mesh, name, spec, labels }, operation: spec ? (replaces ? 'update' : 'create') : 'delete' };
  }));
}

/** Shows what a rollout changes. The changes of a rollout are fixed, so they are read once. */
function Difference({ rollout, isShort }) {
  const [{ changes, error }, set] = useState({});
  useEffect(() => {
    readChanges(rollout).then((found) => set({ changes: found }), (failure) => set({ error: failure }));
  }, [rollout.creationTime]);
  return html`<${Problem} error=${error} />${changes?.length > 0 && html`<${Changes} changes=${changes} isShort=${isShort} />`}`;
}

/** The card of a rollout that runs or is paused. `children` appear above its buttons. */
function Active({ rollout, children }) {
  const { answer: progress, error: unread } = useLive(`${pathOf(rollout)}/_progress`);
  const [{ error, isBusy, isAsking }, set] = useState({});
  const { phase, message } = rollout.status;
  const steer = (action) => {
    set({ isBusy: true });
    post(`${pathOf(rollout)}/${action}`).then(() => set({}), (failure) => set({ error: failure })).then(changed);
  };
  const Action = ({ action, kind, title }) => html`<${Button} class=${kind} isBusy=${isBusy} onClick=${() => steer(action)}>${title}<//>`;
  return html`<section class="case ${PHASES[phase][0]}">
    <h3><${Link} rollout=${rollout} /> <${Phase} phase=${phase} /></h3>
    <p class="quiet">It ${what(rollout)}.</p>
    <p>${phase === 'Running' && progress?.phase === phase ? progress.summary : message}</p>
    ${progress && html`<${Waves} progress=${progress} />`}
    ${progress?.calls && html`<${Calls} calls=${progress.calls} />`}
    ${children}
    <${Problem} error=${error ?? unread} />
    ${isAsking && html`<p role="status" class="problem warning">The next wave begins now, although this one has not passed.</p>`}
    <p class="tools steer">
      ${Action({ action: '_abort', kind: 'main', title: 'Roll back' })}
      ${Action(phase === 'Paused' ? { action: '_resume', title: 'Resume' } : { action: '_pause', title: 'Pause' })}
      <${Button} isBusy=${isBusy} onClick=${() => (isAsking ? steer('_promote') : set({ isAsking: true }))}>${isAsking ? 'Promote now' : 'Promote…'}<//>
    </p>
  </section>`;
}

const ENDED = [
  ['Rollout', (rollout) => html`<${Link} rollout=${rollout} />`],
  ['End', (rollout) => html`<${Phase} phase=${rollout.status.phase} />`],
  ['When', (rollout) => html`<${Ago} time=${rollout.modificationTime} />`],
  ['Why', (rollout) => html`<${Words} text=${rollout.status.message} />`, 'long'],
];

/** Returns all rollouts, the most recently updated first. */
function useRollouts(isWanted = true) {
  const { answer, error } = useAnswer(isWanted ? '/rollouts?size=1000' : null);
  return { error, all: answer?.items.toSorted((a, b) => Date.parse(b.modificationTime) - Date.parse(a.modificationTime)) };
}

export function Rollouts() {
  const { all, error } = useRollouts();
  const active = all?.filter(isActive).toSorted((a, b) => a.name.localeCompare(b.name));
  return html`<h1>Rollouts</h1>
    <${Problem} error=${error} />
    ${all && html`<h2>Now</h2>
      ${!active.length && html`<p>No rollout is running. Start one on the page <a href="#/apply">Apply</a>, or with <code>ursactl apply --rollout</code>.</p>`}
      <div class="cases">${active.map((rollout) => html`<${Active} key=${pathOf(rollout)} rollout=${rollout}>
        <${Difference} rollout=${rollout} isShort /><//>`)}</div>
      <h2>Ended</h2>
      <${Table} kind="list" columns=${ENDED} rows=${all.filter((rollout) => !isActive(rollout))} keyOf=${pathOf} empty="There are none." />`}`;
}

const Ended = ({ rollout: { status, modificationTime } }) => html`<section class="case ${PHASES[status?.phase]?.[0]}">
  <p><${Phase} phase=${status?.phase} /> <${Ago} time=${modificationTime} /></p><p><${Words} text=${status?.message} /></p></section>`;

/** The page of one rollout: its card, its difference and its events. */
export const Rollout = ({ mesh, name }) => html`<p class="quiet"><a href="#/rollouts">Rollouts</a></p>
  <h1>Rollout ${name}</h1><h2 class="unseen">State</h2>
  <${Shown} path=${pathOf({ mesh, name })}>${(rollout) => html`<${isActive(rollout) ? Active : Ended} rollout=${rollout} /><${Difference} rollout=${rollout} />`}<//>
  <h2>Events</h2>
  <${Events} query=${`size=20&subject=${['Rollout', mesh, name].map(encodeURIComponent).join('/')}`} />`;

/** Shows a line for each active rollout. With `resource`, only for those that change it. Only a global control plane has rollouts. */
export function RolloutLines({ resource }) {
  const { answer: site } = useAnswer('/');
  const isAbout = ({ mesh, spec }) => mesh === resource.mesh && spec.changes.some(({ type, name }) => type === resource.type && name === resource.name);
  const active = useRollouts(site?.mode === 'global').all?.filter((rollout) => isActive(rollout) && (!resource || isAbout(rollout))) ?? [];
  return active.length > 0 && html`<ul class="missing">${active.map((rollout) => html`<li>Rollout <${Link} rollout=${rollout} />
    ${' '}${resource ? 'is changing this policy, so some proxies have another version' : what(rollout)}: ${rollout.status.message}</li>`)}</ul>`;
}

/** The form that starts a rollout. `changes` comes from a dry run. `plan` is the hash of a plan that must still be current. */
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
