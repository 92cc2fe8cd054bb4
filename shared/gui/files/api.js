// Speaks with the REST API of the control plane that served this page. Nothing else here does.

/** The API is one level above this page, also behind a reverse proxy with a path of its own. */
const root = new URL('..', document.baseURI);
const TOKEN = 'ursa-token';
/** Pause before the stream of events is opened again, in milliseconds. Meanwhile pages are read again this often. */
const RETRY = 10_000;
/** How long a page waits for an answer, in milliseconds. After that it says so, and asks in another way. */
const PATIENCE = 3_000;
/** The same for that other way, for changes that wait for zones, and for answers that proxies have a part in. */
const LONG_PATIENCE = 15_000;
/** A stream of events says something every second. */
const SILENCE = 3_000;
/** A page is read again at most this often, in milliseconds; and so many times as long as its slowest answer took, to spare a large mesh. */
const SHORTEST = 1_000;
const SPARED = 20;

/** What the control plane refused, in its words. */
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

// Whether the control plane answers as it should.

const SILENT = 'The control plane does not answer. What the page shows may be old.';
const ALONE = 'This node of the control plane does not reach the others. The page shows what it knows.';
const LATE = 'This node of the control plane answers late. The page shows what it knows without the others.';
const listeners = new Set();
let trouble = null;
/** When the last trouble ended. */
let recovered = 0;

/** Calls `listener` with what is wrong and since when, or with `null`. Returns what ends that. */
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

/** An answer and its headers. A node that does not answer soon, or that lacks the others, is asked for what it knows by itself. */
export async function read(path) {
  // A slow disk or a busy reader of past calls says nothing about the control plane, and a second request would add to the load.
  if (path.startsWith('/traffic/history')) return answered(path, { signal: AbortSignal.timeout(LONG_PATIENCE) });
  const start = Date.now();
  let way = LATE;
  // A proxy or zone that hangs is no trouble of the control plane.
  const asksProxies = path.includes('/_why/') || path.endsWith('/_progress') || path.startsWith('/traffic') || path.startsWith('/_health');
  try {
    const answer = await answered(path, { signal: AbortSignal.timeout(asksProxies ? LONG_PATIENCE : PATIENCE) });
    // How long a node was away says nothing about how large the mesh is.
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

/** An answer for people: JSON with its lines, and any other text as it is. */
export async function getText(path) {
  const { text } = await received(path, {});
  const value = parsed(text);
  return value ? JSON.stringify(value, null, 2) : text;
}

/** Sends a change, or with `dryRun` only asks what it would change. */
async function change(path, { body, type, dryRun }) {
  // By its id a change is made once, though it is asked for again when nobody answers.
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

/** Whether the write of this dry run aborts a rollout. */
export const abortsRollout = (seen) => Boolean(seen?.dryRun && seen.abortsRollouts?.length);

/** A forced dry run names the rollouts in the way. The write is forced only if the user has seen such a rollout. */
const forced = (dryRun, seen) => (dryRun || abortsRollout(seen)) && { force: true };

/**
 * Makes resources what YAML documents say, all or none; `{"delete": [{type, mesh, name}]}` deletes. `dryRun`: only tells what would change. `waits`: for the
 * zones, which a global control plane can. `seen`: an answer with a revision and its history; what somebody else has changed after it stays as it is.
 * `plan`: `true` asks the zones what their proxies would get; the hash of that answer applies the documents only if it is still true.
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

/** Sends any other change. */
export const post = (path, body) => change(path, { body: body && JSON.stringify(body), type: 'application/json' });

/** Brings resources back to a revision. `wanted`: `{to, history, type, mesh, name}`; without a type, all resources. Only for administrators. */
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

// What happens in the mesh. Pages are read again when something does.

const readers = new Set();
let last = 0;
let slowest = 0;
let timer = null;

/** Calls `reader` after each change. Returns what ends that. */
export function onChange(reader) {
  readers.add(reader);
  return () => readers.delete(reader);
}

/** Several changes at once are told as one. */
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

/** Ends with the stream, or when its node falls silent. */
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
    // Pages find out at once whether the node still answers.
    changed();
    if (!document.hidden) await new Promise((later) => setTimeout(later, RETRY));
    changed();
  }
}
