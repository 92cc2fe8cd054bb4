// Polls the API, for data that changes continuously.
import { useEffect, useState } from './preact.js';
import { get, onChange } from './api.js';

/** Minimum pause between two polls, in milliseconds. To limit the load, the pause is also at least `SPARED` times the last response time. */
const PAUSE = 2_000;
const SPARED = 5;
/** The pause after a failed poll, in milliseconds. */
const LONG_PAUSE = 10_000;

/**
 * Polls `path` every 2 s while the page is visible. If `path` is `null`, it sends no requests.
 *
 * Returns `{answer, error, path, at}`. The last answer stays until a newer one arrives; `path` and `at` are its path and time. `pause` is the minimum time
 * between requests, in milliseconds. `reader` sends the request.
 */
export function useLive(path, { pause: shortest = 0, reader = get } = {}) {
  const [state, set] = useState({});
  useEffect(() => {
    if (!path) return undefined;
    let isShown = true;
    let isReading = false;
    let hasFailed = false;
    let timer = null;
    let earliest = 0;
    const read = async () => {
      if (isReading || document.hidden) return;
      clearTimeout(timer);
      if (performance.now() < earliest) {
        timer = setTimeout(read, earliest - performance.now());
        return;
      }
      isReading = true;
      const start = Date.now();
      let pause = LONG_PAUSE;
      try {
        const answer = await reader(path);
        pause = Math.max(PAUSE, SPARED * (Date.now() - start));
        hasFailed = false;
        if (isShown) set({ answer, path, at: new Date() });
      } catch (error) {
        hasFailed = true;
        if (isShown) set((old) => ({ ...old, error }));
      }
      isReading = false;
      earliest = performance.now() + shortest;
      if (isShown) timer = setTimeout(read, pause);
    };
    read();
    // Retry a failed request after any change, because a login, for example, may have fixed it.
    const end = onChange(() => hasFailed && read());
    document.addEventListener('visibilitychange', read);
    return () => {
      isShown = false;
      clearTimeout(timer);
      end();
      document.removeEventListener('visibilitychange', read);
    };
  }, [path]);
  return state;
}
