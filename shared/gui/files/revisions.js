// What a revision changed, and who made it.
import { useEffect, useState } from './preact.js';
import { get, token } from './api.js';
import { nameOf } from './difference.js';
import { withoutHash } from './parts.js';

const VERBS = { create: 'created', update: 'changed', delete: 'deleted' };
/** Maximum number of changes that a line names. */
const NAMED = 3;

/** Describes the changes of a revision: "changed MeshTimeout x, created MeshRetry y and 3 more". */
export function describe(changes) {
  const names = changes.slice(0, NAMED).map((change) => `${VERBS[change.operation] ?? change.operation} ${nameOf({ ...change, name: withoutHash(change.name) })}`);
  return names.join(', ') + (changes.length > NAMED ? ` and ${changes.length - NAMED} more` : '');
}

/** The types of resources that zones generate. */
const GENERATED = ['Zone', 'MeshService', 'Workload', 'Dataplane', 'MeshTrust', 'MeshZoneAddress'];

/** Whether an entry of `GET /_history` contains only resources that a zone generated. `actor` is absent unless the user is an administrator. */
export const isGenerated = ({ actor = 'zone:', changes }) => actor.startsWith('zone:') && changes.every(({ type }) => GENERATED.includes(type));

/** A cache of responses, by revision and user. A revision never changes, so each is read only once. */
const known = new Map();
/** Pause after a failure, in milliseconds. */
const RETRY = 5_000;
/** The last queued request. Requests are sent one at a time, because the control plane limits concurrent history reads. */
let last = Promise.resolve();

async function answerOf({ revision, after = revision - 1, history, only }) {
  const range = new URLSearchParams({ from: after, to: revision, size: 100, ...(history && { history }), ...only });
  const { history: own, items: [entry] } = await get(`/_history?${range}`);
  const { items, total } = await get(`/_changes?${range}`);
  return { revision, history: own, ...entry, changes: items, total };
}

function read(wanted) {
  const key = JSON.stringify([wanted, token.get()]);
  if (!known.has(key)) {
    const answer = last.then(() => answerOf(wanted));
    known.set(key, answer);
    last = answer.catch(() => known.delete(key));
  }
  return known.get(key);
}

/**
 * Reads the changes of a revision. `wanted` is `{revision, after, history, only}`. With `after`, it covers all changes since that revision. `only` is `{type,
 * mesh, name}`, and limits it to one resource. Without `wanted`, it sends no request.
 *
 * Returns `{answer, error}`. The answer has `revision`, `history`, `time`, `actor` (for administrators), and `changes` with the values before and after.
 */
export function useRevision(wanted) {
  const key = JSON.stringify(wanted);
  const [state, set] = useState({});
  useEffect(() => {
    if (!wanted) return undefined;
    let isShown = true;
    let timer = null;
    const ask = () => read(wanted).then((answer) => isShown && set({ answer }), (error) => {
      if (!isShown) return;
      set({ error });
      // Retry unless the status is 4xx. The control plane may be unreachable, or busy with other history reads.
      if (!(error.status < 500)) timer = setTimeout(ask, RETRY);
    });
    ask();
    return () => {
      isShown = false;
      clearTimeout(timer);
    };
  }, [key]);
  return state;
}
