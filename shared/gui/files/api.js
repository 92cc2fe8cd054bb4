// The client of the REST API of the control plane that served this page. All requests go through this module.

/** The API's base URL. It is relative to this page, so it also works behind a reverse proxy with a path prefix. */
const root = new URL('..', document.baseURI);
const TOKEN = 'ursa-token';
/** The delay before the event stream reconnects, in milliseconds. While the stream is down, pages reload their data at this interval. */
const RETRY = 10_000;
/** The timeout of a read, in milliseconds. After it, the page shows a warning and retries with a stale read. */
const PATIENCE = 3_000;
/** The timeout for stale reads, for writes that wait for zones, and for requests that query proxies, in milliseconds. */
const LONG_PATIENCE = 15_000;
/** The event stream counts as dead after this many milliseconds without data. The server sends a keep-alive every second. */
const SILENCE = 3_000;
/** Minimum interval between two reloads of a page's data, in milliseconds. To limit the load, it is also at least `SPARED` times the slowest response time. */
const SHORTEST = 1_000;
const SPARED = 20;

/** An error response of the control plane. Its message is the text of that response. */
export class Refusal extends Error {
  constructor(status, answer) {
    const reasons = (answer.invalid_parameters ?? []).map(({ field, reason }) => `${field}: ${reason}`);
    super([answer.title, answer.detail, ...reasons].filter(Boolean).join('\n') || `HTTP ${status}`);
    this.status = status;
  }
}

/** The token of this browser tab; it is gone when the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? '',
  set(value) {
    if (value) sessionStorage.setItem(TOKEN, value);
    else sessionStorage.removeItem(TOKEN);
    changed();
  },
};

function ask(path, options = {}) {
  const headers = { ...options.headers };
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  return fetch(new URL(path.replace(/^\//, ''), root), { ...options, headers, cache: 'no-store' });
}

async function received(path, options) {
  let answer;
  let text;
  try {
    answer = await ask(path, options);
    text = await answer.text();
  } catch {
    throw new Error('The control plane does not answer.');
  }
  if (!answer.ok) throw new Refusal(answer.status, parsed(text) ?? { title: text.slice(0, 1000) });
  return { text, headers: answer.headers };
}

function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

async function answered(path, options) {
  const { text, headers } = await received(path, options);
  return { body: parsed(text) ?? {}, headers };
}

// Tracks problems with the connection to the control plane.

const SILENT = 'The control plane does not answer. What the page shows may be old.';
const ALONE = 'This node of the control plane does not reach the others. The page shows what it knows.';
const LATE = 'This node of the control plane answers late. The page shows its local data, which may be stale.';
const listeners = new Set();
let trouble = null;
/** When the last connection problem ended. */
let recovered = 0;

/** Calls `listener` with the current connection problem and its start time, or with `null`. Returns a function that unsubscribes. */
export function onTrouble(listener) {
  listeners.add(listener);
  listener(trouble);
  return () => listeners.delete(listener);
}

function tell(what) {
  if (what === (trouble?.what ?? null)) return;
  if (!what) recovered = Date.now();
  trouble = what && { what, since: trouble?.since ?? new Date() };
  listeners.forEach((listener) => listener(trouble));
}

/** Returns the body and headers of a GET. If the node is slow or has no quorum, it retries with a stale read. */
export async function read(path) {
  // Do not retry a query for traffic history. It can be slow on a healthy control plane, and a second request would add load.
  if (path.startsWith('/traffic/history')) return answered(path, { signal: AbortSignal.timeout(LONG_PATIENCE) });
  const start = Date.now();
  let way = LATE;
  // These requests query proxies or zones. They get a longer timeout, so that a hanging proxy is not reported as a control plane problem.
  const asksProxies = path.includes('/_why/') || path.endsWith('/_progress') || path.startsWith('/traffic') || path.startsWith('/_health');
  try {
    const answer = await answered(path, { signal: AbortSignal.timeout(asksProxies ? LONG_PATIENCE : PATIENCE) });
    // Ignore response times during an outage. `slowest` must reflect only the size of the mesh.
    if (!trouble && !asksProxies && start > recovered) slowest = Math.max(slowest, Date.now() - start);
    tell(null);
    return answer;
  } catch (error) {
    if (error instanceof Refusal && error.status !== 503) {
      tell(null);
      throw error;
    }
    if (error instanceof Refusal) way = ALONE;
    tell(error instanceof Refusal ? ALONE : SILENT);
  }
  const answer = await answered(`${path}${path.includes('?') ? '&' : '?'}stale=true`, { signal: AbortSignal.timeout(LONG_PATIENCE) });
  tell(way);
  return answer;
}

export const get = async (path) => (await read(path)).body;

/** Returns a response as text for display. JSON is indented, and other text is unchanged. */
export async function getText(path) {
  const { text } = await received(path, {});
  const value = parsed(text);
  return value ? JSON.stringify(value, null, 2) : text;
}

/** Sends a change, or with `dryRun` only asks what it would change. */
async function change(path, { body, type, dryRun }) {
  // The request id makes it safe to retry after a timeout: the change is applied only once.
  const headers = { 'content-type': type, 'ursa-request-id': crypto.randomUUID().replaceAll('-', '') };
  const send = () => answered(path, { method: 'POST', headers, body, signal: AbortSignal.timeout(dryRun ? PATIENCE : LONG_PATIENCE) });
  const answer = await send().catch((error) => {
    if (error instanceof Refusal) throw error;
    tell(SILENT);
    return send();
  });
  tell(null);
  return { ...answer.body, everywhere: answer.headers.get('ursa-applied') === 'true' };
}

/** Whether the dry run `seen` shows that the write would abort a rollout. */
export const abortsRollout = (seen) => Boolean(seen?.dryRun && seen.abortsRollouts?.length);

/** Returns the `force` parameter. A dry run is always forced, so that it lists conflicting rollouts. A write is forced only if its dry run listed one. */
const forced = (dryRun, seen) => (dryRun || abortsRollout(seen)) && { force: true };

/**
 * Applies YAML documents atomically. The document `{"delete": [{type, mesh, name}]}` deletes resources.
 *
 * `dryRun` only reports what would change. `waits` waits for the zones, which only a global control plane supports. `seen` is an earlier response with
 * `revision` and `history`; the write fails if one of its resources has changed since then. `plan: true` asks the zones what their proxies would get. With the
 * hash of that plan as `plan`, the write succeeds only if the plan is still current.
 */
export function apply(yaml, { dryRun, waits, seen, plan }) {
  const query = new URLSearchParams({
    ...(dryRun && { dryRun }),
    ...(plan && { plan }),
    ...forced(dryRun, seen),
    ...(waits && !dryRun && { wait: '10s' }),
    ...(seen && { unchangedSince: seen.revision, history: seen.history }),
  });
  return change(`/changesets?${query}`, { body: yaml, type: 'application/yaml', dryRun: dryRun && !plan });
}

/** Sends a POST with an optional JSON body. */
export const post = (path, body) => change(path, { body: body && JSON.stringify(body), type: 'application/json' });

/**
 * Rolls resources back to a revision. `wanted` is `{to, history, type, mesh, name}`; without `type`, all resources are rolled back. It needs an administrator.
 */
export function rollBack(wanted, { dryRun, waits, seen }) {
  const query = new URLSearchParams({ ...(waits && !dryRun && { wait: '10s' }), ...forced(dryRun, seen) });
  const body = JSON.stringify({ ...wanted, dryRun });
  return change(`/_rollback?${query}`, { body, type: 'application/json', dryRun });
}

/** Path and query of a list's next page. */
export function nextOf(list) {
  if (!list.next) return null;
  const { pathname, search } = new URL(list.next);
  return pathname + search;
}

/** Reads the items of all pages of a list. */
export async function getAll(path) {
  const list = await get(path);
  return list.next ? [...list.items, ...await getAll(nextOf(list))] : list.items;
}

/** Passes each server-sent message at `path` to `take`. It ends only with an error, which says why. */
export async function stream(path, signal, take) {
  const lost = () => { throw new Error('The control plane does not answer.'); };
  const answer = await ask(path, { signal }).catch(lost);
  if (!answer.ok) throw new Refusal(answer.status, parsed(await answer.text()) ?? {});
  const texts = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ''; ;) {
    const { value, done } = await texts.read().catch(lost);
    if (done) lost();
    const messages = (rest + value).split('\n\n');
    rest = messages.pop();
    for (const message of messages.filter((one) => one.includes('data: '))) {
      const data = JSON.parse(message.slice(message.indexOf('{')));
      if (message.startsWith('event: end')) throw new Error(`The stream has ended: ${data.reason}.`);
      take(data);
    }
  }
}

// Follows the control plane's events. Pages reload their data after each event.

const readers = new Set();
let last = 0;
let slowest = 0;
let timer = null;

/** Calls `reader` after each change. Returns a function that unsubscribes. */
export function onChange(reader) {
  readers.add(reader);
  return () => readers.delete(reader);
}

/** Schedules a reload of the page's data. Changes in quick succession cause only one reload. */
export function changed() {
  if (timer) return;
  const tell = () => {
    timer = null;
    last = Date.now();
    slowest = 0;
    readers.forEach((reader) => reader());
  };
  timer = setTimeout(tell, Math.max(0, last + Math.max(SHORTEST, SPARED * slowest) - Date.now()));
}

/** Reads the event stream until it ends, or until the node stops sending. */
async function follow(stream) {
  const silent = () => {
    tell(SILENT);
    stream.abort();
  };
  let silence = setTimeout(silent, PATIENCE);
  try {
    const answer = await ask('/events?follow=true', { signal: stream.signal });
    if (!answer.ok) return;
    const texts = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let part = await texts.read(); !part.done; part = await texts.read()) {
      clearTimeout(silence);
      silence = setTimeout(silent, SILENCE);
      if (part.value.includes('data:')) changed();
    }
  } finally {
    clearTimeout(silence);
  }
}

/** Follows the events while the page is visible. */
export async function followEvents() {
  for (;;) {
    if (document.hidden) await new Promise((shown) => document.addEventListener('visibilitychange', shown, { once: true }));
    const stream = new AbortController();
    const end = () => document.hidden && stream.abort();
    document.addEventListener('visibilitychange', end);
    await follow(stream).catch(() => {});
    document.removeEventListener('visibilitychange', end);
    // The stream has ended. Reload now, to find out whether the node still responds.
    changed();
    if (!document.hidden) await new Promise((later) => setTimeout(later, RETRY));
    changed();
  }
}
