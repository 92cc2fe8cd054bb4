// Shows a change as a diff of the resources before and after it.
import { html } from './preact.js';
import { difference, toYaml, written } from './yaml.js';

const KINDS = { '-': 'removed', '+': 'added' };
/** Maximum number of lines in the short form of a diff. `RESOURCES` limits the number of resources. */
const LINES = 12;
const RESOURCES = 4;

/** Names a resource, as in "MeshTimeout x". Adds the mesh unless it is `default`. */
export const nameOf = ({ type, mesh, name }) => `${type} ${name}${mesh && mesh !== 'default' ? ` in mesh ${mesh}` : ''}`;

const text = (resource) => (resource ? toYaml(written(resource)) : '');
/** Whether a resource is a secret. Its value is never shown, because other people may see the screen. */
const isSecret = ({ type }) => /Secret$/.test(type);
function marked(change) {
  if (isSecret(change)) return ['  (values of secrets are not shown)'];
  return difference(text(change.before), text(change.after)).filter((line) => line.slice(1).trim());
}
const Lines = ({ lines }) => html`<pre>${lines.map((line) => html`<span class=${KINDS[line[0]] ?? ''}>${line}${'\n'}</span>`)}</pre>`;

/** Shows the full diff of one resource. */
export const Change = ({ change }) => html`<h2 class="minor">${change.operation} ${nameOf(change)}</h2><${Lines} lines=${marked(change)} />`;

/** Returns the path of the keys that enclose a line of YAML, such as `spec.to.default`. */
function place(lines, at) {
  const keys = [];
  let indent = lines[at].slice(2).search(/\S/);
  for (let i = at - 1; i >= 0 && indent > 0; i -= 1) {
    const [, spaces, dash, key] = /^. ( *)(- )?([^:]*)/.exec(lines[i]);
    const own = spaces.length + (dash?.length ?? 0);
    if (lines[i][0] === ' ' && own < indent) {
      keys.unshift(key);
      indent = own;
    }
    // A list item begins on this line, so continue from the indentation of its dash.
    if (lines[i][0] === ' ' && dash) indent = Math.min(indent, spaces.length);
  }
  return keys.join('.');
}

/** Groups consecutive changed lines, and drops the unchanged ones. `where` is the YAML path of each group. */
function groups(lines) {
  const found = [];
  lines.forEach((line, at) => {
    if (line[0] === ' ') return;
    if (at === 0 || lines[at - 1][0] === ' ') found.push({ where: place(lines, at), lines: [] });
    found.at(-1).lines.push(line);
  });
  return found;
}

/** Removes the indentation that all lines share. */
function dedented(lines) {
  const indent = Math.min(...lines.map((line) => line.slice(2).search(/\S/)));
  return lines.map((line) => line.slice(0, 2) + line.slice(2 + indent));
}

/** Keeps the first `LINES` lines, and adds a line that says how many were left out. */
const cut = (lines) => (lines.length > LINES ? [...lines.slice(0, LINES), `  … ${lines.length - LINES} more`] : lines);

function Short({ change }) {
  const lines = marked(change);
  const isWhole = !change.before || !change.after || isSecret(change);
  // Leave out type, mesh and name, because the heading shows them.
  const rest = lines.filter((line) => !/^. (type|mesh|name):/.test(line));
  const shown = isWhole ? [{ where: '', lines: rest }] : groups(lines).slice(0, RESOURCES);
  return html`<div class="change">
    <b>${change.operation} ${nameOf(change)}</b>
    ${shown.map((group) => html`${group.where && html`<code class="quiet">${group.where}</code>`}<${Lines} lines=${cut(dedented(group.lines))} />`)}
  </div>`;
}

/** Shows the diffs of several resources. With `isShort`, it shows only the changed lines of the first few. */
export function Changes({ changes, isShort }) {
  if (!isShort) return changes.map((change) => html`<${Change} change=${change} />`);
  const more = changes.length - RESOURCES;
  return html`${changes.slice(0, RESOURCES).map((change) => html`<${Short} change=${change} />`)}
    ${more > 0 && html`<details><summary>${more} more</summary>
      <ul>${changes.slice(RESOURCES).map((change) => html`<li>${change.operation} ${nameOf(change)}</li>`)}</ul></details>`}`;
}
