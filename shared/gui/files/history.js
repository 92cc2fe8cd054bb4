// The History page: what each revision changed, who made it, and buttons to roll it back.
import { html, useState } from './preact.js';
import { get, nextOf } from './api.js';
import { Changes } from './difference.js';
import { Skippable } from './keyboard.js';
import { plural } from './numbers.js';
import { Ago, Problem, to, useAnswer } from './parts.js';
import { describe, isGenerated, useRevision } from './revisions.js';
import { RollBack, TakeBack } from './rollback.js';
import { dateAndClock } from './times.js';

/** The number of revisions in one request. */
const SIZE = 200;

/** Shows a revision's diff and the rollback buttons. `only` is `{type, mesh, name}`, and limits both to one resource. */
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
      <span class="number">${revision}</span> <span>${dateAndClock(time)}</span>
      ${' '}<span class="actor">${actor}</span> <span class="what">${describe(changes)}</span>
    </button>
    ${isOpen && html`<${Details} revision=${revision} history=${history} only=${only} />`}
  </li>`;
}

/** The page of a single revision. */
export function Revision({ revision }) {
  const { answer } = useRevision({ revision });
  return html`<p class="quiet"><a href="#/history">History</a></p>
    <h1>Revision ${revision}</h1>
    ${answer?.time && html`<p>${answer.actor && `${answer.actor}, `}${dateAndClock(answer.time)}, <${Ago} time=${answer.time} /></p>`}
    <${Details} revision=${revision} />`;
}

/** Lists the revisions. `only` is `{type, mesh, name}`, and limits the list to one resource. */
export function History({ only }) {
  const [pages, more] = useState([]);
  const [text, search] = useState('');
  const [hasGenerated, showGenerated] = useState(Boolean(only));
  const { answer, error } = useAnswer(`/_history?${new URLSearchParams({ size: SIZE, skipEmpty: true, ...only })}`);
  const all = [answer, ...pages].filter(Boolean);
  // Remove duplicates: new revisions may have pushed entries from the first page onto the next.
  const known = [...new Map(all.flatMap(({ items }) => items).map((entry) => [entry.revision, entry])).values()].filter(({ changes }) => changes.length);
  const wanted = text.trim().toLowerCase();
  const textOf = ({ revision, actor, changes }) => [revision, actor, ...changes.map((change) => describe([change]))].join(' ').toLowerCase();
  const entries = known.filter((entry) => (hasGenerated || !isGenerated(entry)) && textOf(entry).includes(wanted));
  const next = all.length > 0 && nextOf(all.at(-1));
  return html`${only && html`<p class="quiet"><a href=${to('history')}>History of everything</a></p>`}
    <h1>History ${only && html`<span class="quiet">of ${only.type} ${only.name}</span>`}</h1>
    <p class="tools">
      <input type="search" placeholder="Search by user, type or name" aria-label="Search by user, type or name" size="28" value=${text}
        onInput=${(event) => search(event.target.value)} />
      <label><input type="checkbox" checked=${hasGenerated} onChange=${(event) => showGenerated(event.target.checked)} /> also what zones generate</label>
      ${answer && html`<span class="quiet">${entries.length} of the newest ${plural(known.length, 'revision')}</span>`}
    </p>
    <${Problem} error=${error} />
    ${entries.length > 0 && html`<div class="entry heads" aria-hidden="true"><span>Revision</span><span>When</span><span>Who</span><span>What</span></div>`}
    ${answer && !known.length && html`<p class="quiet">Nothing has changed since revision ${answer.oldest}, the oldest that is kept.</p>`}
    <${Skippable} size=${entries.length} what="revisions">
      <ol class="log">${entries.map((entry) => html`<${Entry} key=${entry.revision} entry=${entry} history=${answer.history} only=${only} />`)}</ol>
    <//>
    ${next && html`<p><button onClick=${() => get(next).then((page) => more([...pages, page]))}>Show more</button></p>`}`;
}
