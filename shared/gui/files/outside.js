// Lists the hosts outside of the mesh that workloads have called in the last minute.
import { html } from './preact.js';
import { useLive } from './live.js';
import { count } from './numbers.js';
import { LocalList } from './parts.js';
import { qualified } from './services.js';

/** Port 0 marks the sum of the hosts above the limit. */
const hostOf = ({ host, port }) => (port ? `${host.includes(':') ? `[${host}]` : host}:${port}` : 'further hosts');
const callerOf = ({ from }) => `${qualified(from.workload, from.namespace)} in ${from.zone}`;
const bad = (field) => (row) => html`<span class=${row[field] ? 'much' : 'quiet'}>${count(row[field])}</span>`;
const COLUMNS = [
  ['Caller', callerOf], ['Host', hostOf, 'long'], ['Ended connections', ({ connections }) => count(connections), 'number'],
  ['Failed', bad('failed'), 'number'], ['Blocked', bad('blocked'), 'number'],
];

/** Shows the hosts of one mesh, or of all. Shows nothing if there are none. */
export function OutsideHosts({ mesh, isPaused }) {
  const { answer } = useLive(isPaused ? null : `/traffic?${new URLSearchParams({ to: 'passthrough', size: 1000, ...(mesh && { mesh }) })}`, { pause: 5_000 });
  const rows = answer?.edges.flatMap(({ from, hosts = [] }) => hosts.map((host) => ({ from, ...host }))) ?? [];
  const textOf = (row) => `${callerOf(row)} ${hostOf(row)}`;
  rows.sort((a, b) => !(a.failed + a.blocked) - !(b.failed + b.blocked) || textOf(a).localeCompare(textOf(b)));
  return rows.length > 0 && html`<section><h2 id="outside">Outside of the mesh</h2>
    <${LocalList} labelled="outside" columns=${COLUMNS} rows=${rows} textOf=${textOf} />
    <p class="quiet"><code>ursactl suggest external</code> prints the policies that allow just these hosts.</p></section>`;
}
