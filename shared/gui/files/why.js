// The Why page: checks each step of a call from a proxy to a service, as `ursactl why` does.
import { html, useState } from './preact.js';
import { Editor } from './editor.js';
import { Badge, Shown, Words, to, useAnswer } from './parts.js';
import { parseKri } from './services.js';
import { COLOURS } from './verdict.js';
import { toYaml } from './yaml.js';

const Step = ({ verdict, message, advice, example }) => html`<li>
  <${Badge} kind=${COLOURS[verdict]}>${verdict}<//> <${Words} text=${message} />
  ${advice && html`<p class="quiet"><${Words} text=${advice} /></p>`}
  ${example && html`<p>This would help:</p><${Editor} text=${toYaml({ type: example.type, ...example })} />`}
</li>`;

/** The verdicts of steps, from the worst to the best. */
const ORDER = ['failed', 'warning', 'unknown', 'ok'];

/** Shows the headline, and then the steps with the cause first. They are reloaded after each change, so the user sees whether a fix worked. */
const Way = ({ outcome, headline, steps }) => html`
  <p class=${outcome === 'works' ? 'done' : 'problem'} role="status"><${Words} text=${headline} /></p>
  <ol class="steps">${ORDER.flatMap((verdict) => steps.filter((step) => step.verdict === verdict)).map((step) => html`<${Step} ...${step} />`)}</ol>`;

/** Explains one call in short form: it leaves out the steps that pass, or that only repeat the headline. */
export const Explanation = ({ mesh, caller, service }) => html`<${Shown} path=${`/meshes/${[mesh, '_why', caller, service].map(encodeURIComponent).join('/')}`}>${
  (answer) => html`<${Way} ...${answer}
    steps=${answer.steps.filter(({ verdict, message, example }) => verdict !== 'ok' && (example || !answer.headline.includes(message)))} />`}<//>`;

/** Converts a KRI from a link to `name:port` for the input field. Any other text is returned unchanged. */
function readable(service) {
  const kri = parseKri(service);
  return kri ? [kri.name, kri.port].filter(Boolean).join(':') : service;
}

/** The page Why. Without `mesh`, the user chooses one. */
export function Why({ mesh: given, caller = '', service = '' }) {
  const [from, setFrom] = useState(caller);
  const [name, setName] = useState(readable(service));
  const [chosen, choose] = useState(given);
  const meshes = useAnswer('/meshes?size=100').answer?.items.map((one) => one.name) ?? [];
  const mesh = chosen ?? (meshes.includes('default') ? 'default' : meshes[0] ?? 'default');
  const ask = (event) => {
    event.preventDefault();
    window.location.hash = to('meshes', mesh, '_why', from.trim(), mesh === given && name === readable(service) ? service : name.trim());
  };
  return html`<h1>Why does a call not work?</h1>
    <form class="tools" onSubmit=${ask}>
      <label>From <input name="from" required placeholder="a proxy or workload" value=${from} onInput=${(event) => setFrom(event.target.value)} /></label>
      <label>to <input name="to" required placeholder="a service, as it is called" value=${name} onInput=${(event) => setName(event.target.value)} /></label>
      ${meshes.length > 1 && html`<label>in mesh <select value=${mesh} onChange=${(event) => choose(event.target.value)}>
        ${meshes.map((one) => html`<option value=${one}>${one}</option>`)}</select></label>`}
      <button class="main">Explain</button>
    </form>
    ${service ? html`<${Shown} path=${`/meshes/${[given, '_why', caller, service].map(encodeURIComponent).join('/')}`}>${Way}<//>`
    : html`<p class="quiet">Ursa follows the call from the caller's proxy to the service, and names the step at which it fails.</p>`}`;
}
