// Reads an answer of the API again and again, for numbers that always change.
import { useEffect, useState } from './preact.js';
import { get, onChange } from './api.js';

/** Between an answer and the next question, in milliseconds; and so many times as long as the answer took, to spare a large mesh. */
const PAUSE = 2_000;
const SPARED = 5;
/** The same after a failure. */
const LONG_PAUSE = 10_000;

/**
 * The answer at `path`, read again every 2 s while the page is visible. `null`: nothing is asked. What is known stays until there is something newer: `path` and
 * `at` say what it answers, and when. With `pause`, no request follows an answer sooner than that many milliseconds. `reader` makes the request.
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
    // After a login, for example, it may work.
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
