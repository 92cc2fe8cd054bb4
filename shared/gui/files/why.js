// Why a call works, or where it ends: the way from a proxy to a service, step by step, as `ursactl why` prints it.
import { html, useState } from './preact.js';
import { Editor } from './editor.js';
import { Badge, Shown, to } from './parts.js';
import { toYaml } from './yaml.js';

const COLOURS = { ok: 'good', warning: 'fair', failed: 'bad', unknown: 'quiet' };

const Step = ({ verdict, message, advice, example }) => html`<li>
  <${Badge} kind=${COLOURS[verdict]}>${verdict}<//> ${message}
  ${advice && html`<p class="quiet">${advice}</p>`}
  ${example && html`<p>This would help:</p><${Editor} text=${toYaml({ type: example.type, ...example })} />`}
</li>`;

/** Read again after each change, so that what helped can be seen. */
const Way = ({ works, steps }) => html`
  <p class=${works ? 'done' : 'problem'} role="status">${works ? 'The call should work.' : 'The call does not work.'}</p>
  <ol class="steps">${steps.map((step) => html`<${Step} ...${step} />`)}</ol>`;

export function Why({ mesh, caller = '', service = '' }) {
  const [from, setFrom] = useState(caller);
  const [name, setName] = useState(service);
  const ask = (event) => {
    event.preventDefault();
    window.location.hash = to('meshes', mesh, '_why', from.trim(), name.trim());
  };
  return html`<p class="quiet"><a href=${to('meshes', mesh)}>Mesh ${mesh}</a></p>
    <h1>Why does a call not work?</h1>
    <form class="tools" onSubmit=${ask}>
      <label>From <input required placeholder="a proxy or workload" value=${from} onInput=${(event) => setFrom(event.target.value)} /></label>
      <label>to <input required placeholder="a service, as it is called" value=${name} onInput=${(event) => setName(event.target.value)} /></label>
      <button class="main">Explain</button>
    </form>
    ${service && html`<${Shown} path=${`/meshes/${[mesh, '_why', caller, service].map(encodeURIComponent).join('/')}`}>${Way}<//>`}`;
}
