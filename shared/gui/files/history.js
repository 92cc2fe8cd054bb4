// What each revision changed, who did it, and the ways back.
import { html, useState } from './preact.js';
import { get, nextOf } from './api.js';
import { Changes, nameOf } from './difference.js';
import { Skippable } from './keyboard.js';
import { Ago, Problem, to, useAnswer } from './parts.js';
import { useRevision } from './revisions.js';
import { RollBack, TakeBack } from './rollback.js';

/** Revisions of a page, and changes that are named in a line. */
const SIZE = 50;
const NAMED = 3;

const VERBS = { create: 'made', update: 'changed', delete: 'deleted' };

/** "changed MeshTimeout x, made MeshRetry y and 3 more" */
function named(changes) {
  const names = changes.slice(0, NAMED).map((change) => `${VERBS[change.operation] ?? change.operation} ${nameOf(change)}`);
  const more = changes.length - NAMED;
  return names.join(', ') + (more > 0 ? ` and ${more} more` : '');
}

/** The difference that a revision made, and the ways back. `only`: `{type, mesh, name}` of the resource that the page is about. */
function Details({ revision, history, only }) {
  const { answer, error } = useRevision({ revision, history, only });
  const { answer: access } = useAnswer('/who-am-i/access');
  if (error) return html`<${Problem} error=${error} />`;
  if (!answer) return html`<p class="quiet">Loading…</p>`;
  return html`<div class="details">
    <${Changes} changes=${answer.changes} />
    ${answer.total > answer.changes.length && html`<p class="quiet">and ${answer.total - answer.changes.length} more</p>`}
    ${access?.admin && html`<div class="tools">
      ${answer.total <= answer.changes.length && html`<${TakeBack} changes=${answer.changes} />`}
      <${RollBack} revision=${revision} history=${answer.history} only=${only} />
    </div>`}
  </div>`;
}

function Entry({ entry, history, only }) {
  const [isOpen, open] = useState(false);
  const { revision, time, actor, changes } = entry;
  return html`<li>
    <button class="entry" aria-expanded=${isOpen} onClick=${() => open(!isOpen)}>
      <span class="number">${revision}</span> <span>${new Date(time).toLocaleString()}</span>
      ${' '}<span class="actor">${actor}</span> <span class="what">${named(changes)}</span>
    </button>
    ${isOpen && html`<${Details} revision=${revision} history=${history} only=${only} />`}
  </li>`;
}

/** One revision, as other pages link to it. */
export function Revision({ revision }) {
  const { answer } = useRevision({ revision });
  return html`<p class="quiet"><a href="#/history">History</a></p>
    <h1>Revision ${revision}</h1>
    ${answer?.time && html`<p>${answer.actor && `${answer.actor}, `}${new Date(answer.time).toLocaleString()}, <${Ago} time=${answer.time} /></p>`}
    <${Details} revision=${revision} />`;
}

/** `only`: `{type, mesh, name}` of one resource; without it, everything. */
export function History({ only }) {
  const [pages, more] = useState([]);
  const { answer, error } = useAnswer(`/_history?${new URLSearchParams({ size: SIZE, ...only })}`);
  const all = [answer, ...pages].filter(Boolean);
  // Meanwhile new revisions may have moved some from the first page to the next.
  const entries = [...new Map(all.flatMap(({ items }) => items).map((entry) => [entry.revision, entry])).values()].filter(({ changes }) => changes.length);
  const next = all.length > 0 && nextOf(all.at(-1));
  return html`${only && html`<p class="quiet"><a href=${to('history')}>History of everything</a></p>`}
    <h1>History ${only && html`<span class="quiet">of ${only.type} ${only.name}</span>`}</h1>
    <${Problem} error=${error} />
    ${answer && !entries.length && html`<p class="quiet">Nothing has changed since revision ${answer.oldest}, the oldest that is kept.</p>`}
    <${Skippable} size=${entries.length} what="revisions">
      <ol class="log">${entries.map((entry) => html`<${Entry} key=${entry.revision} entry=${entry} history=${answer.history} only=${only} />`)}</ol>
    <//>
    ${next && html`<p><button onClick=${() => get(next).then((page) => more([...pages, page]))}>Show more</button></p>`}`;
}
