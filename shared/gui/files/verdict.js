// Shows the control plane's verdict on the mesh: one headline, and the checks that did not pass.
import { html } from './preact.js';
import { incidentsOf, isAcute } from './alarms.js';
import { count, plural } from './numbers.js';
import { Badge, Words } from './parts.js';
import { keyOf } from './services.js';

/** The class that colours each verdict. */
export const COLOURS = { ok: 'good', warning: 'fair', failed: 'bad', unknown: 'quiet' };

const WORST_FIRST = ['failed', 'warning', 'unknown'];
/** The checks that have a finding for each alarm or notice about a service. */
const OF_ALARMS = ['calls', 'instances'];

/** Returns the checks that did not pass and repeat none of `alarms`, the worst first. */
function findingsOf({ answer }, alarms) {
  const known = new Set(alarms.map(({ mesh, service }) => keyOf(mesh, service)));
  const acute = alarms.filter(isAcute);
  const repeats = ({ check, code, verdict, subject = {} }) => (OF_ALARMS.includes(check) && known.has(keyOf(subject.mesh, { ...subject, type: subject.kind })))
    // The check `calls` fails only for alarms. If there are many, one of its findings counts the rest.
    || (check === 'calls' && verdict === 'failed' && acute.length > 0)
    || (code === 'ingress-down' && acute.some(({ blame, service }) => blame === 'ingress' && service.zone === subject.zone));
  return (answer?.checks ?? []).filter((check) => check.verdict !== 'ok' && !repeats(check))
    .toSorted((a, b) => WORST_FIRST.indexOf(a.verdict) - WORST_FIRST.indexOf(b.verdict));
}

/** Returns the verdict that `ursactl check` gives an alarm. */
const verdictOf = (alarm) => (isAcute(alarm) ? 'failed' : alarm.certain && alarm.unknown ? 'unknown' : 'warning');

function headlineOf(report, alarms) {
  if (report.error) return ['quiet', 'The state of the mesh is unknown.'];
  if (!report.answer) return ['quiet', 'Checking…'];
  const verdicts = [...incidentsOf(alarms).map(([first]) => verdictOf(first)), ...findingsOf(report, alarms).map(({ verdict }) => verdict)];
  const verdict = WORST_FIRST.find((one) => verdicts.includes(one)) ?? report.answer.verdict;
  const number = verdicts.filter((one) => one === verdict).length;
  if (verdict === 'failed') return ['bad', `${plural(number, 'thing')} ${number === 1 ? 'is' : 'are'} wrong.`];
  if (verdict === 'warning') return ['fair', `${plural(number, 'thing')} ${number === 1 ? 'needs' : 'need'} attention.`];
  return verdict === 'ok' ? ['good', 'All is well.'] : ['quiet', 'The state of a part of the mesh is unknown.'];
}

/** Shows the verdict in one line, and counts each incident once. `report` is the result of `useReport`. */
export function Headline({ report, alarms = [], children }) {
  const [kind, words] = headlineOf(report, alarms);
  return html`<p class="headline"><strong class=${kind}>${words}</strong> ${children}</p>`;
}

/** Maximum number of checks in the list. */
const SHOWN = 8;

/** Lists the checks that did not pass, the worst first. It leaves out those that repeat one of `alarms`. */
export function Findings({ report, alarms = [] }) {
  const checks = findingsOf(report, alarms);
  const kind = checks.some(({ verdict }) => verdict === 'failed') ? 'bad' : 'fair';
  return checks.length > 0 && html`<div class="lines ${kind}"><ul>${checks.slice(0, SHOWN).map(({ verdict, message, advice }) => html`<li>
    <${Badge} kind=${COLOURS[verdict]}>${verdict}<//> <${Words} text=${message} />
    ${advice && html`<div class="quiet"><${Words} text=${advice} /></div>`}</li>`)}</ul>
    ${checks.length > SHOWN && html`<code>ursactl check</code> lists ${count(checks.length - SHOWN)} more.`}</div>`;
}
