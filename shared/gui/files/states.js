// Finds the state of services. A service is as healthy as its calls and its connected proxies.
import { getAll } from './api.js';
import { useAlarms, wordsOf } from './alarms.js';
import { useLive } from './live.js';
import { isFailing, share } from './numbers.js';
import { listPath } from './parts.js';
import { keyOf, serviceOf } from './services.js';

/** Lists of all services are large. The page waits this many milliseconds between two requests. */
const PAUSE = 5_000;

/** Counts the proxies that are connected and ready. A zone does not know the proxies of other zones: then it returns `null`. */
export function readiness({ status }) {
  const { connected, total = connected, healthy = 0 } = status?.dataplaneProxies ?? {};
  return total === undefined ? null : { ready: Math.min(healthy, connected ?? healthy), connected: connected ?? total, total };
}

function byProxies(service) {
  if (service.type !== 'MeshService') return { kind: 'quiet', word: 'no alarm' };
  const counts = readiness(service);
  const online = { kind: 'good', word: 'online' };
  const offline = { kind: 'bad', word: 'offline' };
  if (!counts) return service.spec?.state === 'Available' ? online : { ...offline, why: 'its zone reports no ready proxy' };
  const { ready, connected, total } = counts;
  if (!total) return { ...offline, why: 'it has no proxies' };
  if (ready >= total) return online;
  const why = `${ready} of ${total} proxies ${ready < connected ? 'ready' : 'connected'}`;
  return ready ? { kind: 'fair', word: 'degraded', why } : { ...offline, why };
}

/** Says what is wrong with the calls to a service. Calls that always failed raise no alarm, so the figures count too. */
function byCalls(alarms, figures) {
  if (!alarms.length) return figures && isFailing(figures) ? [`calls fail: ${share(figures.failedShare)}`] : [];
  return alarms.map((alarm) => {
    const [what, now] = wordsOf(alarm);
    return `calls ${what}: ${now}${alarm.certain ? '' : ' (notice)'}`;
  });
}

/** `filter`: the API's parameters `mesh` and `service`. Returns what `useAlarms` returns, the `total` of all calls, and `healthOf(resource)`. */
export function useStates(filter = {}) {
  const query = `?${new URLSearchParams(filter)}`;
  const found = useAlarms(query);
  // The answer begins with the worst services.
  const { answer } = useLive(`/traffic${query}`, { pause: PAUSE });
  const figures = new Map(answer?.services.map((service) => [keyOf(service.mesh, service), service]));
  const alarms = Map.groupBy(found.alarms ?? [], (alarm) => keyOf(alarm.mesh, alarm.service));
  const keyOfResource = (resource) => keyOf(resource.mesh, serviceOf(resource));
  const alarmsOf = (resource) => alarms.get(keyOfResource(resource)) ?? [];
  const healthOf = (resource) => {
    const proxies = byProxies(resource);
    const calls = byCalls(alarmsOf(resource), figures.get(keyOfResource(resource)));
    if (!calls.length) return proxies;
    const why = [...calls, proxies.why].filter(Boolean).join('; ');
    return proxies.kind === 'bad' ? { ...proxies, why } : { kind: 'fair', word: 'degraded', why };
  };
  return { ...found, total: answer?.total, alarmsOf, healthOf };
}

/** Returns the services that are offline, then those that are degraded. It is `undefined` before the first answer. */
export function useUnwell(mesh, collection, healthOf) {
  const { answer } = useLive(`${listPath(mesh, collection)}?size=1000`, { pause: PAUSE, reader: getAll });
  return answer && ['bad', 'fair'].flatMap((kind) => answer.filter((service) => healthOf(service).kind === kind));
}
