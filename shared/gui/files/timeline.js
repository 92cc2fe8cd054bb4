// Shows calls over time as charts and in words, with the changes of configuration.
import { html, useState } from './preact.js';
import { Chart } from './chart.js';
import { useLive } from './live.js';
import { count, milliseconds, rate, share } from './numbers.js';
import { Choice, Missing, to } from './parts.js';
import { describe, isGenerated } from './revisions.js';
import { moment } from './times.js';

/** The control plane reads its disk for each answer. The page waits this many milliseconds between two requests. */
const PAUSE = 30_000;
const SHORT_PAUSE = 10_000;
/** The number of recent revisions whose changes the charts mark. The text below the charts names the newest `NAMED` of them. */
const REVISIONS = 200;
const NAMED = 3;
/** The key under which the tab remembers the chosen range. */
const RANGE = 'ursa-range';
/** The range of an incident begins at least this many steps before it, to show the calls as they were. */
const LEAD = 3;

const CLOCK = { hour: '2-digit', minute: '2-digit', hourCycle: 'h23' };
const WEEKDAY = { weekday: 'short' };

/**
 * The selectable time ranges. `window` and `step` are API parameters. The time axis has a label every `minutes` minutes, in the format `label`. `time` is the
 * format of one step's time.
 */
const RANGES = {
  '5 minutes': { window: '5m', step: '1m', minutes: 1, label: CLOCK, time: CLOCK, pause: SHORT_PAUSE },
  '15 minutes': { window: '15m', step: '1m', minutes: 5, label: CLOCK, time: CLOCK, pause: SHORT_PAUSE },
  hour: { window: '1h', step: '1m', minutes: 15, label: CLOCK, time: CLOCK },
  day: { window: '24h', step: '10m', minutes: 360, label: CLOCK, time: { ...WEEKDAY, ...CLOCK } },
  week: { window: '168h', step: '1h', minutes: 1440, label: WEEKDAY, time: { ...WEEKDAY, ...CLOCK } },
};

const USUAL = '15 minutes';

/** Returns the shortest range from `USUAL` on that shows the time `since`, and some steps before it. */
function rangeSince(since) {
  const minutesOf = (duration) => parseInt(duration, 10) * (duration.endsWith('h') ? 60 : 1);
  const age = (Date.now() - Date.parse(since)) / 60_000;
  const names = Object.keys(RANGES);
  return names.slice(names.indexOf(USUAL)).find((name) => age + LEAD * minutesOf(RANGES[name].step) <= minutesOf(RANGES[name].window)) ?? names.at(-1);
}

const timeOf = ({ at }, format) => new Date(at).toLocaleString([], format);

/** Finds the steps at round local times. */
function marksOf(steps, { minutes, label }) {
  const period = ({ at }) => Math.floor((Date.parse(at) / 60_000 - new Date(at).getTimezoneOffset()) / minutes);
  return steps.flatMap((step, at) => (at > 0 && period(step) > period(steps[at - 1]) ? [{ at, text: timeOf(step, label) }] : []));
}

/** Returns a function that reads a share from a step as a percentage. It gives `undefined` for a step without calls. */
const percent = (field) => (step) => (step.calls ? 100 * step[field] : undefined);

/** The chart definitions. Each line has a name, a class, and a function that reads its value from a step. */
const CHARTS = [
  { title: 'Calls per second', unit: 'calls/s', least: 0.1, format: rate, lines: [
    ['all', 'all', (step) => step.callsPerSecond],
    ['failed', 'failed', (step) => step.callsPerSecond * step.failedShare],
    ['refused', 'refused', (step) => step.callsPerSecond * step.refusedShare],
  ] },
  { title: 'Failed and refused, %', unit: '%', least: 1, format: rate, lines: [
    ['failed', 'failed', percent('failedShare')],
    ['refused', 'refused', percent('refusedShare')],
  ] },
  { title: 'Latency, ms', ofTcp: 'Connect time, ms', unit: 'ms', least: 2, format: milliseconds, lines: [
    ['p50', 'all', (step) => step.latency?.p50],
    ['p99', 'tail', (step) => step.latency?.p99],
  ] },
];

/** Describes a line for screen readers: "failed: usually 0.1 %, at most 31 % at 14:02." */
function described({ name, values }, { unit, format }, times) {
  const known = values.filter((value) => value !== undefined).toSorted((a, b) => a - b);
  const most = known.at(-1);
  if (!most) return `${name}: ${known.length ? `${format(0)} ${unit}` : 'no values'}.`;
  return `${name}: usually ${format(known[Math.floor(known.length / 2)])} ${unit}, at most ${format(most)} ${unit} at ${times[values.lastIndexOf(most)]}.`;
}

/** Finds the revisions that fall into the time of `steps`, the newest first. `at` is the position of each on the time axis. */
function changesOf(revisions, steps) {
  const [first, second] = steps.map(({ at }) => Date.parse(at));
  return revisions.map((entry) => ({
    ...entry,
    at: Math.min(steps.length - 1, (Date.parse(entry.time) - first) / (second - first)),
    text: `${moment(entry.time)} ${entry.text ?? describe(entry.changes)}`,
  })).filter(({ at }) => at >= 0);
}

const ChangeList = ({ changes }) => changes.length > 0 && html`<p class="sums quiet">Dashed lines mark changes:
  ${' '}${changes.slice(0, NAMED).map(({ revision, text }, at) => html`${at > 0 && '; '}${revision ? html`<a href=${to('history', revision)}>${text}</a>` : text}`)}
  ${changes.length > NAMED && html`; <a href=${to('history')}>${changes.length - NAMED} more</a>`}</p>`;

function Charts({ steps, range, revisions, isTcp }) {
  const [pointed, point] = useState(null);
  const sum = (field) => steps.reduce((all, step) => all + step[field], 0);
  const calls = sum('calls');
  if (!calls) return html`<p class="sums">No calls in the last ${range}.</p>`;
  const part = (field) => html`<span class="whole">${share(sum(field) / calls)} ${field}</span>`;
  const format = new Intl.DateTimeFormat([], RANGES[range].time);
  const times = steps.map(({ at }) => format.format(new Date(at)));
  const marks = marksOf(steps, RANGES[range]);
  const changes = changesOf(revisions, steps);
  return html`<div class="charts">${CHARTS.map((chart) => {
    const lines = chart.lines.map(([name, kind, valueOf]) => ({ name, kind, values: steps.map(valueOf) }));
    const description = lines.map((line) => described(line, chart, times)).join(' ');
    return html`<${Chart} ...${chart} title=${(isTcp && chart.ofTcp) || chart.title} lines=${lines} description=${description}
      marks=${marks} changes=${changes} pointed=${pointed} point=${point} />`;
  })}</div>
  <p class="sums">In the last ${range}: ${count(calls)} calls, ${part('failed')}, ${part('refused')}.
    ${' '}<span class="quiet">${pointed === null ? 'The faint end of a line is not complete yet.' : `The legends show ${times[pointed]}.`}</span></p>
  <${ChangeList} changes=${changes} />`;
}

/**
 * Polls the recent revisions that users made in `mesh`, or in any mesh, the newest first. With the KRI `touching`, it returns only those that can affect that
 * service.
 */
export function useRevisions({ mesh, touching, isPaused }) {
  const query = new URLSearchParams({ size: REVISIONS, ...(touching && { touching }) });
  const { answer } = useLive(isPaused ? null : `/_history?${query}`, { pause: SHORT_PAUSE });
  const isRelevant = (change) => change.mesh && (!mesh || change.mesh === mesh);
  return answer?.items.filter((entry) => !isGenerated(entry) && entry.changes.some(isRelevant)) ?? [];
}

/**
 * Shows the charts for the calls that the API parameters in `filter` select. `about` describes these calls in the heading. Until the user chooses a range, it
 * includes the time `since`, if that is given.
 *
 * The charts mark the changes that can affect the service with the KRI `touching`. A caller can pass its own `marked` instead: revisions, or events with a
 * `time` and a `text`.
 */
export function Timeline({ filter, about, since, isPaused, isTcp, touching = filter.to, marked }) {
  const [own, setRange] = useState();
  const remembered = sessionStorage.getItem(RANGE) in RANGES ? sessionStorage.getItem(RANGE) : USUAL;
  const range = own ?? (since ? rangeSince(since) : remembered);
  const choose = (chosen) => {
    sessionStorage.setItem(RANGE, chosen);
    setRange(chosen);
  };
  const { window, step, pause = PAUSE } = RANGES[range];
  const wanted = `/traffic/history?${new URLSearchParams({ ...filter, window, step })}`;
  const { answer, path, error, at } = useLive(isPaused ? null : wanted, { pause });
  const revisions = useRevisions({ mesh: filter.mesh, touching, isPaused: isPaused || Boolean(marked) });
  // An answer for another range or filter must not appear below this heading.
  const shown = path === wanted ? answer : undefined;
  if (error?.status === 404) return null;
  return html`<section id="timeline">
    <div class="title"><h2>Calls over time <span class="quiet">${about}</span></h2>
      <${Choice} name="Time range" value=${range} choose=${choose} options=${Object.keys(RANGES).map((name) => [name, name])} /></div>
    ${error && html`<p class="problem">Could not read the history of calls${shown && ` after ${moment(at)}`}: ${error.message}</p>`}
    <${Missing} missing=${shown?.missing} />
    ${shown && html`<${Charts} key=${path} steps=${shown.steps} range=${range} isTcp=${isTcp} revisions=${marked ?? revisions} />`}
    ${!shown && !error && html`<p class="quiet awaited">${isPaused ? 'The page is paused.' : 'Loading…'}</p>`}
  </section>`;
}
