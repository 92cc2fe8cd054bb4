// Components that several pages share. User-supplied text is always rendered as text nodes, never as markup.
import { html, useEffect, useRef, useState } from './preact.js';
import { Refusal, get, nextOf, onChange } from './api.js';
import { Skippable } from './keyboard.js';
import { count } from './numbers.js';
import { dateAndClock, moment } from './times.js';

/** Address of a page. It mirrors the path of the API that the page shows. */
export const to = (...segments) => `#/${segments.map(encodeURIComponent).join('/')}`;

/** The API's path of a list, in one mesh or in all. */
export const listPath = (mesh, collection) => `/${mesh ? `meshes/${encodeURIComponent(mesh)}/` : ''}${collection}`;

export const nameOf = (resource) => resource.labels?.['kuma.io/display-name'] ?? resource.name;
export const namespaceOf = (resource) => resource.labels?.['k8s.kuma.io/namespace'] ?? '';
export const zoneOf = (resource) => resource.labels?.['kuma.io/zone'] ?? '';

/** Whether resources of a type can be written here. A federated zone reports all policy types as read-only, but still accepts its own policies. */
export const isWritable = (kind) => Boolean(kind && (!kind.readOnly || kind.policy));

/** Fetches `path`, and fetches it again after each change. If `path` is `null`, it sends no request. `reader` sends the request. */
export function useAnswer(path, reader = get) {
  const [state, set] = useState({});
  useEffect(() => {
    if (!path) return undefined;
    let isShown = true;
    const read = () => reader(path).then(
      (answer) => isShown && set({ path, answer }),
      // After an error, keep showing the last answer for this path.
      (error) => isShown && set((old) => ({ path, answer: old.path === path ? old.answer : undefined, error })),
    );
    read();
    const end = onChange(read);
    return () => {
      isShown = false;
      end();
    };
  }, [path]);
  // Return the previous answer until the new path has loaded, so that the list stays visible during a search.
  return path ? state : {};
}

export function Problem({ error }) {
  if (!error) return null;
  const needsToken = error instanceof Refusal && error.status === 401;
  return html`<div class="problem" role="alert">${error.message}${needsToken && html`<p><a href="#/login">Log in</a></p>`}</div>`;
}

/** Fetches `path`, and renders the answer with the function `children`. Shows a loading message or the error otherwise. */
export function Shown({ path, reader, children }) {
  const { answer, error } = useAnswer(path, reader);
  return html`<${Problem} error=${error} />${answer ? children(answer) : !error && html`<p class="quiet">Loading…</p>`}`;
}

/** A word with a colour: `good`, `fair`, `bad` or `quiet`. */
export const Badge = ({ kind, children }) => html`<span class="badge ${kind}">${children}</span>`;

/** Matches code between backticks, and a time in RFC 3339. */
const MARKED = /(`[^`]+`|\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)/;

/** Shows a message from the control plane. Text in backticks is formatted as code, and timestamps are shown in local time. */
export const Words = ({ text = '' }) => text.split(MARKED).map((part, at) => {
  if (at % 2 === 0) return part;
  if (part.startsWith('`')) return html`<code>${part.slice(1, -1)}</code>`;
  return Number.isNaN(Date.parse(part)) ? part : html`<time datetime=${part} title=${part}>${moment(part)}</time>`;
});

/** A group of toggle buttons, of which one is selected. `options` is a list of `[value, title]`. */
export const Choice = ({ name, options, value, choose }) => html`<span class="choice" role="group" aria-label=${name}>${options.map(([option, title]) => html`
  <button aria-pressed=${option === value} onClick=${() => choose(option)}>${title}</button>`)}</span>`;

/** Lists the zones whose statistics are missing, with the reasons. */
export const Missing = ({ missing = [] }) => missing.length > 0 && html`<ul class="missing">${missing.map(({ zone, reason }) => html`
  <li>Zone ${zone} is missing here: ${reason}</li>`)}</ul>`;

const STEPS = [[86_400, 'd'], [3_600, 'h'], [60, 'min'], [1, 's']];

/** Shows how long ago a time was. A tooltip shows the time itself. */
export function Ago({ time }) {
  if (!time) return null;
  const seconds = Math.max(0, Math.round((Date.now() - Date.parse(time)) / 1000));
  const [size, unit] = STEPS.find(([step]) => seconds >= step) ?? [1, 's'];
  return html`<time datetime=${time} title=${dateAndClock(time)}>${Math.floor(seconds / size)} ${unit} ago</time>`;
}

/** The frame of a table. If the table is too wide, the frame takes the focus, so that the arrow keys scroll it. */
export function Scroll({ children }) {
  const frame = useRef(null);
  const [isWide, set] = useState(false);
  useEffect(() => {
    const element = frame.current;
    const observer = new ResizeObserver(() => set(element.scrollWidth > element.clientWidth));
    [element, element.firstElementChild].forEach((part) => observer.observe(part));
    return () => observer.disconnect();
  }, []);
  return html`<div class="scroll" ref=${frame} tabindex=${isWide ? 0 : undefined}>${children}</div>`;
}

/**
 * Shows a table. A column has a heading and a function that makes a cell from a row. It may have a class, and a test that at least one row must pass for the
 * column to appear. `labelled` is the id of the heading that names the table.
 */
export function Table({ columns: all, rows, keyOf, kind, labelled, empty = 'There is nothing here.' }) {
  if (!rows.length) return html`<p class="quiet">${empty}</p>`;
  const columns = all.filter(([, , , isNeeded]) => !isNeeded || rows.some(isNeeded));
  return html`<${Skippable} size=${rows.length} what="rows"><${Scroll}><table class=${kind} aria-labelledby=${labelled}>
    <thead><tr>${columns.map(([heading, , type]) => html`<th scope="col" class=${type}>${heading}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${keyOf?.(row)}>${columns.map(([heading, cell, type]) => html`
      <td class=${type} data-heading=${heading}>${cell(row)}</td>`)}</tr>`)}</tbody>
  </table><//><//>`;
}

/** The number of items per page of a list. */
const SIZE = 100;

/** The number of urgent rows that are shown initially. */
const URGENT = 20;

const keyOfResource = ({ mesh, name, lost }) => [mesh, name, lost?.time].join('/');

/**
 * Shows a paged list from the API, with a search by name. The rows in `urgent` are shown first, whichever page they are on. `note(number)` describes these
 * rows.
 */
export function List({ path, columns, empty, urgent = [], note }) {
  const [isWhole, showAll] = useState(false);
  const [name, search] = useState('');
  const [pages, more] = useState([]);
  const joint = path.includes('?') ? '&' : '?';
  const first = `${path}${joint}size=${SIZE}${name ? `&name=${encodeURIComponent(name)}` : ''}`;
  useEffect(() => more([]), [first]);
  const { answer, error } = useAnswer(first);
  const next = nextOf(pages.at(-1) ?? answer ?? {});
  const found = urgent.filter((row) => row.name.includes(name));
  const top = isWhole ? found : found.slice(0, URGENT);
  const moved = new Set(top.map(keyOfResource));
  const items = [answer, ...pages].flatMap((page) => page?.items ?? []);
  const rows = [...top, ...items.filter((row) => !moved.has(keyOfResource(row)))];
  return html`
    <p class="tools">
      <input type="search" placeholder="Search by name" aria-label="Search by name" value=${name} onInput=${(event) => search(event.target.value)} />
      ${answer && html`<span class="quiet">${count(answer.total ?? items.length)} in all${found.length > 0 && `, ${note(count(found.length))}`}</span>`}
      ${found.length > top.length && html`<button onClick=${() => showAll(true)}>Show all ${count(found.length)} first</button>`}
    </p>
    <${Problem} error=${error} />
    ${answer && html`<${Table} kind="list" columns=${columns} rows=${rows} keyOf=${keyOfResource} empty=${name ? 'Nothing has such a name.' : empty} />`}
    ${next && html`<p><button onClick=${() => get(next).then((page) => more([...pages, page]))}>Show more</button></p>`}`;
}

/** Shows rows that are already loaded, with a search field. `textOf` returns the text of a row to search in. `children` adds controls beside the field. */
export function LocalList({ rows, textOf, note, empty, children, ...table }) {
  const [text, search] = useState('');
  const [size, grow] = useState(SIZE);
  const wanted = text.trim().toLowerCase();
  const found = rows.filter((row) => textOf(row).toLowerCase().includes(wanted));
  return html`<p class="tools">
      <input type="search" placeholder="Search" aria-label="Search the list" value=${text} onInput=${(event) => search(event.target.value)} />
      ${children}<span class="quiet">${wanted && `${count(found.length)} of `}${count(rows.length)} in all${note}</span></p>
    <${Table} kind="list" ...${table} rows=${found.slice(0, size)} empty=${wanted ? 'Nothing matches this text.' : empty} />
    ${found.length > size && html`<p><button onClick=${() => grow(size * 4)}>Show more</button></p>`}`;
}

/** Shows a list of names and values. Entries without a value are left out. */
export const Facts = ({ facts }) => html`<dl>${facts
  .filter(([, value]) => value !== undefined && value !== null && value !== '')
  .map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;

/** Matches the hash suffix that a zone's resources have at the global control plane (`shared/model/src/hash.rs`). */
const SUFFIX = /-[24-9b-df-hj-np-tv-xz]{16}$/;
export const withoutHash = (name) => name.replace(SUFFIX, '');

/** Returns a map from each resource type to its API path. */
export function usePaths() {
  const { answer } = useAnswer('/_resources');
  return Object.fromEntries((answer?.resources ?? []).map(({ name, path }) => [name, path]));
}
