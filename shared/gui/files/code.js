// A text field for YAML, with line numbers, colours and indentation. A transparent textarea lies over a coloured copy of its text.
import { html } from './preact.js';

/** Above this number of lines, the field has no colours and no numbers, because typing would lag. */
const MAX_LINES = 3_000;
/** Matches the indentation of a line with its dashes, and its key. */
const START = /^( *(?:- +)*)([\w./-]+(?=:(?: |$)))?/;
/** Matches a quoted text, a comment, or a tab, which YAML forbids as indentation. */
const MARKED = /("[^"]*"|'[^']*'|(?<!\S)#.*|\t)/;
const CLASSES = { '#': 'quiet', '\t': 'tab' };

function Line({ text }) {
  const [start, indentation, key] = START.exec(text);
  const rest = text.slice(start.length).split(MARKED).map((part, at) => (at % 2 ? html`<span class=${CLASSES[part[0]] ?? 'good'}>${part}</span>` : part));
  return html`<div>${indentation}<span class="key">${key}</span>${rest}${'\n'}</div>`;
}

/** Lets Enter keep the indentation, and deepen it after a key. Tab still leaves the field. */
function indent(event) {
  if (event.key !== 'Enter' || event.isComposing) return;
  const line = event.target.value.slice(0, event.target.selectionStart).split('\n').at(-1);
  const depth = START.exec(line)[1].length + (line.trimEnd().endsWith(':') ? 2 : 0);
  // Only this command keeps the browser's undo history.
  if (document.execCommand('insertText', false, `\n${' '.repeat(depth)}`)) event.preventDefault();
}

export function YamlField({ text, onInput }) {
  const lines = text.split('\n');
  const isColoured = lines.length <= MAX_LINES;
  return html`<div class=${isColoured ? 'code' : undefined}>
    ${isColoured && html`<pre aria-hidden="true">${lines.map((line) => html`<${Line} text=${line} />`)}</pre>`}
    <textarea spellcheck=${false} autocapitalize="off" aria-label="YAML" rows=${isColoured ? 3 : 40} value=${text} onInput=${onInput} onKeyDown=${indent}></textarea></div>`;
}
