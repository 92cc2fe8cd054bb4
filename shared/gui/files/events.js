// Lists events, and marks the warnings that a later event has resolved.
import { html, useState } from './preact.js';
import { get } from './api.js';
import { Ago, Badge, Shown, Table, Words, to, usePaths, withoutHash } from './parts.js';

/** Maps the reason of each warning to the reasons of the events that resolve it. */
const ENDS = {
  ProxyDisconnected: ['ProxyConnected'],
  ProxyLost: ['ProxyConnected'],
  ProxyRefused: ['ProxyConnected'],
  CertificateExpired: ['CertificateIssued'],
  ZoneOffline: ['ZoneOnline'],
  IngressSilent: ['IngressAnswers'],
  GlobalDisconnected: ['GlobalConnected'],
  LeaderLost: ['LeaderElected'],
  CallsFail: ['CallsWell'],
  CallsRefused: ['CallsWell'],
  CallsSlow: ['CallsWell'],
  ScaleFromZeroFailed: ['ScaledFromZero'],
  DrainPaused: ['DrainProgressed', 'DrainRolledBack', 'ZoneDrained', 'ZoneUndrained'],
  RolloutPaused: ['RolloutProgressed', 'RolloutSucceeded', 'RolloutAborted', 'RolloutTakenBack'],
};

const endsOf = ({ type, reason }) => (type === 'Warning' && ENDS[reason]) || [];

/** Identifies the subject of an event. All nodes count as one subject, because the election of any node resolves a lost leader. */
const subjectOf = ({ zone, subject: { kind, mesh, name } }) => [zone, kind, mesh, kind === 'Node' ? '' : name].join('/');

/** Reads events. A warning gets `endedAt` if a later event has ended it. */
async function readWithEnds(path) {
  const { items } = await get(path);
  const since = encodeURIComponent(items.findLast((event) => endsOf(event).length)?.time);
  const lists = await Promise.all([...new Set(items.flatMap(endsOf))].map((reason) => get(`/events?reason=${reason}&since=${since}&size=1000`)));
  const ends = Map.groupBy(lists.flatMap((list) => list.items), subjectOf);
  const endOf = (event) => ends.get(subjectOf(event))?.findLast((end) => endsOf(event).includes(end.reason) && Date.parse(end.time) >= Date.parse(event.time));
  return items.map((event) => ({ ...event, endedAt: endOf(event)?.time }));
}

/** Names the subject of an event, with a link if it has a page. */
function Subject({ subject: { kind, mesh, name }, paths }) {
  const path = paths[kind];
  const text = `${kind} ${withoutHash(name ?? '')}`;
  if (!path || !name) return text;
  return html`<a href=${mesh ? to('meshes', mesh, path, name) : to(path, name)}>${text}</a>`;
}

const Reason = ({ event: { type, reason, count, endedAt } }) => html`
  ${type === 'Warning' && html`<${Badge} kind=${endedAt ? 'quiet' : 'fair'}>${endedAt ? 'over' : 'warning'}<//> `}${reason}
  ${count > 1 && html` <span class="quiet">${count}×</span>`}`;

const Message = ({ event: { message, endedAt } }) => html`<span class=${endedAt ? 'quiet' : ''}>
  <${Words} text=${message} />${endedAt && html` (ended <${Ago} time=${endedAt} />)`}</span>`;

/** Lists events, newest first. `query` has the API's parameters. If `search` is set, only events that contain this lower-case text are listed. */
export function Events({ query, search = '', empty = 'Nothing has happened.' }) {
  const paths = { ...usePaths(), Zone: 'zones', Mesh: 'meshes' };
  const columns = [
    ['When', (event) => html`<${Ago} time=${event.time} />`],
    ['What', (event) => html`<${Reason} event=${event} />`, 'whole'],
    ['About', (event) => html`<${Subject} subject=${event.subject} paths=${paths} />`],
    ['Zone', (event) => event.zone],
    ['Message', (event) => html`<${Message} event=${event} />`, 'long'],
  ];
  const matches = ({ reason, subject, zone, message }) => [reason, subject.kind, subject.name, zone, message].join(' ').toLowerCase().includes(search);
  return html`<${Shown} path=${`/events?${query}`} reader=${readWithEnds}>${(items) => html`
    <${Table} kind="list" columns=${columns} rows=${items.filter(matches).slice(0, SHOWN)} keyOf=${({ id }) => id} empty=${empty} />`}<//>`;
}

/** The page Events lists this many events. A search looks through `SEARCHED`. */
const SHOWN = 100;
const SEARCHED = 1_000;

/** The Events page. `subject` is the kind, mesh and name of one subject, or empty for all events. */
export function AllEvents({ subject }) {
  const [type, choose] = useState('');
  const [text, write] = useState('');
  const search = text.trim().toLowerCase();
  const only = subject.length ? `&subject=${subject.map(encodeURIComponent).join('/')}` : '';
  return html`<h1>Events ${only && html`<span class="quiet">of ${subject[0]} ${withoutHash(subject.at(-1))}</span>`}</h1>
    <p class="tools"><input type="search" placeholder="Search" aria-label="Search the events" value=${text} onInput=${(event) => write(event.target.value)} />
      <label><input type="checkbox" checked=${type} onChange=${(event) => choose(event.target.checked ? '&type=Warning' : '')} /> only warnings</label></p>
    <${Events} query=${`size=${search ? SEARCHED : SHOWN}${type}${only}`} search=${search}
      empty=${search ? `None of the newest ${SEARCHED} events has this text.` : undefined} />`;
}
