// Reads the proxies that were lost in the last day and did not come back. Their Dataplanes no longer exist.
import { listPath, useAnswer, withoutHash } from './parts.js';

/** Returns `{lost, total, error}`. Each item of `lost` looks like a Dataplane in a list, with `lost: {time}`. The newest comes first. */
export function useLost(mesh) {
  const { answer, error } = useAnswer(`${listPath(mesh, 'dataplanes')}/_lost`);
  const items = (answer?.items ?? []).toSorted((a, b) => Date.parse(b.time) - Date.parse(a.time));
  const lost = items.map(({ zone, time, message, ...key }) => ({
    ...key,
    labels: { 'kuma.io/zone': zone, 'kuma.io/display-name': withoutHash(key.name) },
    lost: { time },
    health: { state: 'offline', reason: `${message}; lost`, since: time },
  }));
  // The answer for an unknown mesh is 404.
  return { lost, total: answer?.total ?? 0, error: error?.status === 404 ? undefined : error };
}
