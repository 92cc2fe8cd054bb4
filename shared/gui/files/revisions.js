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

/** Whether an entry of `GET /_history` has only what a zone has generated. Only administrators get the `actor`. */
export const isGenerated = ({ actor = 'zone:', changes }) => actor.startsWith('zone:') && changes.every(({ type }) => GENERATED.includes(type));

/** Answers by revision and reader. A revision never changes, so that it is read once. */
const known = new Map();
/** Pause after a failure, in milliseconds. */
const RETRY = 5_000;
/** The control plane reads only a few revisions at the same time, so they are asked for one after the other. */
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
 * `wanted`: `{revision, after, history, only}`: all that was changed after `after`, or if that is missing, by this revision alone. `only` is `{type, mesh, name}` of one resource. Returns `{answer, error}`. The answer has `revision`, `history`,
 * `time`, `actor` (for administrators), and `changes` with the values before and after.
 */
export function useRevision(wanted) {
  const key = JSON.stringify(wanted);
  const [state, set] = useState({});
  useEffect(() => {
    let isShown = true;
    let timer = null;
    const ask = () => read(wanted).then((answer) => isShown && set({ answer }), (error) => {
      if (!isShown) return;
      set({ error });
      // Too many others read the history, or the control plane is away.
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
