// Shows the control plane's verdict on the mesh: one headline, and the checks that did not pass.
import { html } from './preact.js';
import { count, plural } from './numbers.js';
import { Badge, Words } from './parts.js';

/** The class that colours each verdict. */
export const COLOURS = { ok: 'good', warning: 'fair', failed: 'bad', unknown: 'quiet' };

function headlineOf({ answer, error }) {
  if (error) return ['quiet', 'The state of the mesh is unknown.'];
  if (!answer) return ['quiet', 'Checking…'];
  const { verdict, checks } = answer;
  const number = checks.filter((check) => check.verdict === verdict).length;
  if (verdict === 'failed') return ['bad', `${plural(number, 'thing')} ${number === 1 ? 'is' : 'are'} wrong.`];
  if (verdict === 'warning') return ['fair', `${plural(number, 'thing')} ${number === 1 ? 'needs' : 'need'} attention.`];
  return verdict === 'ok' ? ['good', 'All is well.'] : ['quiet', 'The state of a part of the mesh is unknown.'];
}

/** Shows the verdict in one line. `report` is the result of `useReport`. */
export function Headline({ report, children }) {
  const [kind, words] = headlineOf(report);
  return html`<p class="headline"><strong class=${kind}>${words}</strong> ${children}</p>`;
}

/** Maximum number of checks in the list. */
const SHOWN = 8;
const WORST_FIRST = ['failed', 'warning', 'unknown'];

/** Lists the checks that did not pass, the worst first. It leaves out those that repeat one of `alarms`. */
export function Findings({ report, alarms = [] }) {
  // Compare only the text before the colon, because the numbers after it can differ between two responses.
  const subject = (text) => text.split(': ')[0];
  const known = new Set(alarms.map(({ summary }) => subject(summary)));
  const checks = report.answer?.checks.filter(({ verdict, message }) => verdict !== 'ok' && !known.has(subject(message))) ?? [];
  checks.sort((a, b) => WORST_FIRST.indexOf(a.verdict) - WORST_FIRST.indexOf(b.verdict));
  const kind = checks.some(({ verdict }) => verdict === 'failed') ? 'bad' : 'fair';
  return checks.length > 0 && html`<div class="lines ${kind}"><ul>${checks.slice(0, SHOWN).map(({ verdict, message, advice }) => html`<li>
    <${Badge} kind=${COLOURS[verdict]}>${verdict}<//> <${Words} text=${message} />
    ${advice && html`<div class="quiet"><${Words} text=${advice} /></div>`}</li>`)}</ul>
    ${checks.length > SHOWN && html`<code>ursactl check</code> lists ${count(checks.length - SHOWN)} more.`}</div>`;
}
