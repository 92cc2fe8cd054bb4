// The page Tap: the single calls to a service as they happen, or their sums, as `ursactl tap` and `ursactl traffic --by` show them.
import { html, useEffect, useState } from './preact.js';
import { stream } from './api.js';
import { FIGURES } from './edges.js';
import { useServices } from './health.js';
import { count, milliseconds, plural } from './numbers.js';
import { Badge, Choice, Problem, Table, to } from './parts.js';
import { qualified } from './services.js';
import { clock } from './times.js';

/** The page keeps this many of the newest calls. */
const KEPT = 200;
/** The pause before a lost tap starts again, in milliseconds. */
const RETRY = 2_000;
const VIEWS = [['', 'Calls'], ['path', 'By path'], ['instance', 'By instance'], ['caller', 'By caller']];
const COLOURS = { ok: 'good', refused: 'fair', failed: 'bad' };

/** Writes control and direction characters as escapes, so that a path cannot hide or reorder text. */
const visible = (text) => text.replace(/[\p{Cc}\p{Cf}]/gu, (one) => `\\u{${one.codePointAt(0).toString(16)}}`);

/** Runs the tap at `path`, unless it is stopped or the browser's tab is hidden. Returns `{update, calls, error}`. */
function useTap(path, isStopped) {
  const [state, set] = useState({ calls: [] });
  const [turn, again] = useState({});
  useEffect(() => set({ calls: [] }), [path]);
  useEffect(() => {
    const end = new AbortController();
    const restart = () => !end.signal.aborted && again({});
    document.addEventListener('visibilitychange', restart, { signal: end.signal });
    const take = (update) => set(({ calls }) => ({ update, calls: [...update.calls.toReversed(), ...calls].slice(0, KEPT) }));
    if (!isStopped && !document.hidden) {
      stream(path, end.signal, take).catch((error) => {
        if (end.signal.aborted) return;
        set((old) => ({ ...old, error }));
        if (!(error.status < 500)) setTimeout(restart, RETRY);
      });
    }
    return () => end.abort();
  }, [path, isStopped, turn]);
  return state;
}

const statusOf = ({ status, grpcStatus, result }) => (status === 200 && grpcStatus !== undefined ? `gRPC ${grpcStatus}` : status ?? result);
const Named = ({ text, reason }) => html`<code>${visible(text)}</code>${reason && html`<div class="trouble">${visible(reason)}</div>`}`;

const CALL_COLUMNS = [
  ['Start', ({ startMs }) => clock(startMs), 'short'],
  ['Status', (call) => html`<${Badge} kind=${COLOURS[call.result]}>${statusOf(call)}<//>`, 'short'],
  ['Duration', ({ durationMs }) => `${milliseconds(durationMs)} ms`, 'short'],
  ['Call', ({ method, path, reason, retries, sentBytes, receivedBytes }) => html`<${Named}
    text=${method ? `${method} ${path}` : `TCP, ${count(sentBytes)} B sent, ${count(receivedBytes)} B received`}
    reason=${[reason, retries > 0 && `${retries + 1} attempts`].filter(Boolean).join('; ')} />`, 'long'],
  ['Caller', ({ proxy, from }) => `${proxy} in ${from.zone}`, 'end'],
  ['Instance', ({ instance }) => visible(instance) || 'none', 'end'],
];

/** Runs a tap. `heading` is the tag of its title. */
export function Running({ mesh, service, failed, heading = 'h1' }) {
  const [filter, setFilter] = useState({ by: '', from: '', path: '', failed });
  const [isStopped, stop] = useState(false);
  const query = new URLSearchParams(Object.entries({ follow: true, ...filter }).filter(([, value]) => value));
  const { update, calls, error } = useTap(`/meshes/${[mesh, '_tap', service].map(encodeURIComponent).join('/')}?${query}`, isStopped);
  const change = (more) => {
    setFilter({ ...filter, ...more });
    stop(false);
  };
  const field = (name, label, placeholder) => html`<input name=${name} aria-label=${label} placeholder=${placeholder}
    onChange=${(event) => change({ [name]: event.target.value.trim() })} />`;
  const top = update?.top;
  const sums = [[VIEWS.find(([by]) => by === filter.by)[1], ({ name, reason }) => html`<${Named} text=${name} reason=${reason} />`], ...FIGURES];
  const empty = update?.proxies === 0 ? 'No proxy that may call this service can be tapped at the moment.' : 'No such call so far.';
  return html`<div class="title"><${heading} id="tapped">Tap: ${service}<//>
      <span class="quiet" role="status">${isStopped ? 'stopped' : !error && (update ? 'live' : 'starting…')}</span>
      <button onClick=${() => stop(!isStopped)}>${isStopped ? 'Continue' : 'Stop'}</button></div>
    <p class="tools filters"><${Choice} name="View" options=${VIEWS} value=${filter.by} choose=${(by) => change({ by })} />
      ${field('from', 'Only this caller', 'Caller')}${field('path', 'Only paths that begin so', '/path')}
      <label><input type="checkbox" checked=${filter.failed} onChange=${(event) => change({ failed: event.target.checked })} /> only failed and refused</label></p>
    <${Problem} error=${error} />
    ${update?.notes.length > 0 && html`<ul class="missing">${update.notes.map((note) => html`<li>${note}</li>`)}</ul>`}
    ${update && !top && html`<${Table} kind="list tapped" labelled="tapped" columns=${CALL_COLUMNS} rows=${calls} empty=${empty} />`}
    ${top && html`<${Table} kind="steady callers" labelled="tapped" columns=${sums} rows=${top.groups} keyOf=${({ name }) => name} empty=${empty} />
      <p class="quiet">${count(top.groups.length)} of ${count(top.groupCount)}, in the last ${plural(top.seconds, 'second')}</p>`}`;
}

function Chooser() {
  const { answer, error } = useServices();
  const [text, write] = useState('');
  const all = new Map(answer?.items.map(({ mesh, service }) => {
    const name = qualified(service.name, service.namespace);
    return [mesh === 'default' ? name : `${name} of mesh ${mesh}`, to('meshes', mesh, '_tap', name)];
  }));
  const open = (event) => {
    event.preventDefault();
    window.location.hash = all.get(text.trim()) ?? to('meshes', 'default', '_tap', text.trim());
  };
  return html`<h1>Tap</h1><${Problem} error=${error} />
    <form class="tools" onSubmit=${open}>
      <input list="services" required placeholder="A service" aria-label="Service" value=${text} onInput=${(event) => write(event.target.value)} />
      <datalist id="services">${[...all.keys()].toSorted().map((title) => html`<option key=${title} value=${title} />`)}</datalist>
      <button class="main">Tap</button></form>
    <p class="quiet">A tap shows each call to a service, with its path, status and instance. It needs the access TAP, and the audit log records it.</p>`;
}

/** The page Tap. Without `service`, the user chooses one. */
export const Tap = (wanted) => (wanted.service ? html`<${Running} ...${wanted} />` : html`<${Chooser} />`);
