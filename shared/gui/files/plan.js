// Shows a plan: for each zone, which proxies a change reaches, and how their Envoy configuration would differ.
import { html } from './preact.js';
import { count } from './numbers.js';
import { Missing } from './parts.js';

const more = (shown, all, what) => (all > shown.length ? ` and ${count(all - shown.length)} more ${what}` : '');

const Field = ({ field: { path, before, after } }) => html`${`  ${path}\n`}${before && html`<span class="removed">${`  - ${before}\n`}</span>`}${
  after && html`<span class="added">${`  + ${after}\n`}</span>`}`;

const Closes = ({ closes, count: all }) => {
  if (!closes.length) return html`<p class="quiet">No connection closes.</p>`;
  return html`${closes.map(({ listener, port, only, reason }) => html`<p class="problem warning">Closes the connections at port ${port} (${listener})${
    only.length ? ` for ${only.join(', ')}` : ''}: ${reason}.</p>`)}${
    all > closes.length && html`<p class="problem warning">${more(closes, all, 'listeners whose connections close')}</p>`}`;
};

const Group = ({ group: { proxies, proxyCount, resources, resourceCount, warnings, closes, closeCount } }) => html`<details>
    <summary>${proxies.join(', ')}${more(proxies, proxyCount, 'proxies')}</summary>
    <pre>${resources.map(({ operation, type, name, fields, fieldCount }) => html`${`${operation} ${type} ${name}\n`}${
  fields.map((field) => html`<${Field} field=${field} />`)}${fieldCount > fields.length && `${more(fields, fieldCount, 'fields')}\n`}`)}${
  more(resources, resourceCount, 'resources')}</pre>
  </details>
  ${warnings.map((warning) => html`<p class="problem warning">${warning}</p>`)}
  <${Closes} closes=${closes} count=${closeCount} />`;

export const Plan = ({ plan: { zones, missing } }) => html`
  ${zones.map(({ zone, proxies, changed, groups, groupCount }) => html`
    <h2 class="minor">Zone ${zone}: ${count(changed)} of ${count(proxies)} proxies change</h2>
    ${groups.map((group) => html`<${Group} group=${group} />`)}
    ${groupCount > groups.length && html`<p class="quiet">${more(groups, groupCount, 'groups of proxies')}</p>`}`)}
  <${Missing} missing=${missing} />`;
