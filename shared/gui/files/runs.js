// Shows the revision that a proxy runs. The zones report it, and list only the proxies that lag.
import { useLive } from './live.js';
import { lastConnection } from './health.js';
import { nameOf, namespaceOf, useAnswer, zoneOf } from './parts.js';

/** The pause between two requests, in milliseconds. Each request goes to all zones. */
const PAUSE = 4_000;

/** Returns a function that gives the revision which a proxy's overview runs, `unknown`, or nothing if the proxy is not connected. */
export function useRevisionOf() {
  const { answer: site } = useAnswer('/');
  const { answer } = useLive('/_in-effect', { pause: PAUSE });
  return (proxy) => {
    const connection = lastConnection(proxy.dataplaneInsight);
    if (!site || !answer || !connection || connection.disconnectTime) return undefined;
    const isGlobal = site.mode === 'global';
    const name = isGlobal ? [nameOf(proxy), namespaceOf(proxy)].filter(Boolean).join('.') : proxy.name;
    const zone = answer.zones.find((one) => one.zone === zoneOf(proxy));
    const lagging = zone?.lagging.find((one) => one.mesh === proxy.mesh && one.name === name);
    // A zone with very many lagging proxies does not list them all.
    const runs = lagging ?? (zone?.lagging.length === zone?.laggingCount ? zone : undefined);
    return String(runs?.[isGlobal ? 'revision' : 'zoneRevision'] ?? 'unknown');
  };
}
