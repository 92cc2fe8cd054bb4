// The YAML editor. It shows a diff first, then applies the change and reports which zones have it.
import { html, useState } from './preact.js';
import { abortsRollout, apply } from './api.js';
import { YamlField } from './code.js';
import { Changes } from './difference.js';
import { Button } from './keyboard.js';
import { Problem, useAnswer } from './parts.js';
import { Plan } from './plan.js';
import { StartRollout } from './rollouts.js';
import { Done } from './rollback.js';

/** Edits `text`. For an existing resource, `read` has the revision that the text came from, so that later changes by others are not overwritten. */
export function Editor({ text: given, read }) {
  const [text, write] = useState(given);
  const [origin, setOrigin] = useState(read);
  const [state, set] = useState({});
  const { answer: site } = useAnswer('/');
  const waits = site?.mode === 'global';
  const run = async (dryRun, plan) => {
    const start = performance.now();
    set({ isBusy: true });
    try {
      const answer = await apply(text, { dryRun, waits, plan, seen: dryRun ? origin : state.answer });
      if (origin && !dryRun) setOrigin(answer);
      set({ answer, took: Math.round(performance.now() - start) });
    } catch (error) {
      set({ error });
    }
  };
  const edit = (event) => {
    write(event.target.value);
    set({});
  };
  const { answer, error, isBusy, took } = state;
  const aborts = abortsRollout(answer);
  const isSeen = aborts || (answer?.dryRun && answer.changes.length > 0);
  return html`
    <${YamlField} text=${text} onInput=${edit} />
    <p class="tools">
      <${Button} isBusy=${isBusy} disabled=${!text.trim()} onClick=${() => run(true)}>Show what would change<//>
      <${Button} isBusy=${isBusy} disabled=${!text.trim()} onClick=${() => run(true, true)}>Show what proxies would get<//>
      <button class="main" disabled=${isBusy || !isSeen} onClick=${() => run(false, answer.plan?.hash)}>${aborts ? 'Abort the rollout and apply' : 'Apply'}</button>
    </p>
    ${isSeen && waits && !aborts && html`<${StartRollout} changes=${answer.changes} plan=${answer.plan?.hash} />`}
    <${Problem} error=${error} />
    ${error?.status === 412 && html`<p>${origin ? 'Copy what you need of your text, then close this and change what is there now.' : 'Look again at what would change.'}</p>`}
    ${answer?.warnings?.map((warning) => html`<p class="problem">${warning}</p>`)}
    ${answer?.dryRun && (isSeen ? html`<${Changes} changes=${answer.changes} />` : html`<p>This would change nothing.</p>`)}
    ${isSeen && answer.plan && html`<${Plan} plan=${answer.plan} />`}
    ${answer && !answer.dryRun && html`<${Done} answer=${answer} waits=${waits} took=${took} />`}`;
}

const EXAMPLE = `type: MeshTimeout
mesh: default
name: example
spec:
  targetRef: {kind: Mesh}
  to:
    - targetRef: {kind: Mesh}
      default: {idleTimeout: 1h}
`;

export const Apply = () => html`<h1>Apply</h1>
  <p>Add or change resources in YAML. Separate documents by <code>---</code>. Ursa applies all of them, or none.</p>
  <${Editor} text=${EXAMPLE} />`;
