// Rolls changes back: shows what would change, asks, and then reports the result.
import { html, useEffect, useRef, useState } from './preact.js';
import { abortsRollout, apply, rollBack } from './api.js';
import { Changes, nameOf } from './difference.js';
import { Button } from './keyboard.js';
import { Problem, useAnswer } from './parts.js';
import { written } from './yaml.js';

/** Shows the result of a change: its revision, and whether the zones have it. `took` is in milliseconds. */
export function Done({ answer, waits, took }) {
  const everywhere = answer.everywhere ? `All connected zones have it, after ${took} ms.` : 'Not all zones have it yet.';
  return html`<p class="done" role="status">Revision ${answer.revision}. ${waits ? everywhere : 'This zone has it.'}</p>`;
}

const Skipped = ({ skipped = [] }) => skipped.length > 0 && html`<details><summary>Stays as it is: ${skipped.length}</summary>
  <ul>${skipped.map((resource) => html`<li>${nameOf(resource)}: ${resource.reason}</li>`)}</ul></details>`;

const VERBS = { create: 'make', update: 'change', delete: 'delete' };

/** Describes the effect of a dry run, as in "This would change 1 and delete 12 resources:". */
function effect(seen) {
  const { changes } = seen;
  if (!changes.length && abortsRollout(seen)) return 'This would abort a rollout.';
  const counts = Object.entries(VERBS).map(([operation, verb]) => [changes.filter((change) => change.operation === operation).length, verb]);
  const parts = counts.filter(([count]) => count).map(([count, verb]) => `${verb} ${count}`);
  return parts.length ? `This would ${parts.join(' and ')} ${changes.length === 1 ? 'resource' : 'resources'}:` : 'This would change nothing.';
}

/**
 * A button that shows a dry run and asks for confirmation before it makes a change.
 *
 * `ask({dryRun, waits, seen})` sends the request, and `seen` is the response of the dry run. `onStart` is called just before the change.
 */
function Careful({ title, verb, kind, ask, onStart }) {
  const [{ seen, done, error, isBusy, took }, set] = useState({});
  const { answer: site } = useAnswer('/');
  const place = useRef(null);
  const waits = site?.mode === 'global';
  const run = async (field, options) => {
    const start = performance.now();
    set({ seen, isBusy: true });
    if (field === 'done') onStart?.();
    try {
      set({ [field]: await ask({ waits, ...options }), took: Math.round(performance.now() - start) });
    } catch (failure) {
      set({ error: failure });
    }
  };
  // Move the focus to the result, because the focused button has disappeared.
  useEffect(() => { if (done || error) place.current.focus(); }, [done, error]);
  const look = () => run('seen', { dryRun: true });
  const close = () => {
    place.current.querySelector('button').focus();
    set({});
  };
  return html`<div class="careful" tabindex="-1" ref=${place}>
    ${!done && html`<${Button} class=${seen ? '' : kind} isBusy=${isBusy} aria-expanded=${Boolean(seen)} onClick=${seen ? close : look}>${title}<//>`}
    <${Problem} error=${error} />
    <div role="status">${seen && html`<p>${effect(seen)}</p>`}</div>
    ${seen && html`<div class="plan">
      <${Changes} changes=${seen.changes} isShort />
      <${Skipped} skipped=${seen.skipped} />
      ${seen.warnings?.map((warning) => html`<p class="problem">${warning}</p>`)}
      <p class="tools">
        ${(seen.changes.length > 0 || abortsRollout(seen)) && html`
          <${Button} class="main" isBusy=${isBusy} onClick=${() => run('done', { seen })}>${verb}<//>`}
        <${Button} isBusy=${isBusy} onClick=${close}>Leave it as it is<//>
      </p>
    </div>`}
    ${done && html`<${Done} answer=${done} waits=${waits} took=${took} />`}
  </div>`;
}

/** Builds the changeset that restores these resources to their values before the changes. */
const inverse = (changes) => JSON.stringify({
  put: changes.filter(({ before }) => before).map(({ before }) => written(before)),
  delete: changes.filter(({ before }) => !before).map(({ type, mesh, name }) => ({ type, mesh, name })),
});

/** The button that reverts one revision. Later changes to other resources are kept. Steps of rollouts and CA rotations cannot be reverted. */
export function TakeBack({ changes, onStart }) {
  const writes = changes.filter(({ type }) => !['Rollout', 'CaRotation'].includes(type));
  if (!writes.length) return changes.some(({ type }) => type === 'Rollout') && html`<p>This is a step of a <a href="#/rollouts">rollout</a>.</p>`;
  return html`
    <${Careful} kind="main" title="Roll back…" verb="Roll back now" ask=${(options) => apply(inverse(writes), options)} onStart=${onStart} />`;
}

/** Serializes the result of a dry run, so that two dry runs can be compared. */
const planOf = ({ changes, abortsRollouts }) =>
  JSON.stringify([abortsRollouts, changes.map(({ type, mesh, name, before }) => [type, mesh, name, before && written(before)])]);

/** The button that rolls all resources back to a revision. `only` (`{type, mesh, name}`) limits the rollback. */
export function RollBack({ revision, history, only }) {
  const wanted = { to: revision, history, ...only };
  const ask = async ({ dryRun, waits, seen }) => {
    // Repeat the dry run and compare, because the rollback API does not check that nothing has changed since the preview.
    if (seen && planOf(seen) !== planOf(await rollBack(wanted, { dryRun: true }))) {
      throw new Error('Something has changed meanwhile. Look again at what would change.');
    }
    return rollBack(wanted, { dryRun, waits, seen });
  };
  return html`<${Careful} title="Roll back to here…" verb="Roll back now" ask=${ask} />`;
}
