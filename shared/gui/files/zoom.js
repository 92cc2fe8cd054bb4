// Zooms and pans a picture in a frame that scrolls.
import { html, useEffect, useRef, useState } from './preact.js';

/** The factor of one step, and the range of the scale. */
const STEP = 1.25;
const MIN_SCALE = 0.25;
const MAX_SCALE = 3;

/**
 * Returns the `scale` of the picture in the element of the ref `frame`, the `buttons` that change it, and the picture's handler for dragging. `usual` is the
 * scale until the user zooms, and `whole` is the scale at which all of the picture is visible.
 */
export function useZoom(frame, usual, whole) {
  const [chosen, choose] = useState(null);
  const middle = useRef(null);
  const scale = chosen === 'whole' ? whole : chosen ?? usual;
  const zoom = (wanted) => {
    const { scrollLeft, scrollTop, clientWidth, clientHeight, scrollWidth, scrollHeight } = frame.current;
    middle.current = [(scrollLeft + clientWidth / 2) / scrollWidth, (scrollTop + clientHeight / 2) / scrollHeight];
    choose(wanted);
  };
  // Keep the same part of the picture in the middle of the frame.
  useEffect(() => {
    const { clientWidth, clientHeight, scrollWidth, scrollHeight } = frame.current;
    if (middle.current) frame.current.scrollTo(middle.current[0] * scrollWidth - clientWidth / 2, middle.current[1] * scrollHeight - clientHeight / 2);
  }, [chosen]);
  const buttons = html`<div class="choice zoom" role="group" aria-label="Zoom">
    <button aria-label="Zoom out" onClick=${() => zoom(Math.max(MIN_SCALE, scale / STEP))}>−</button>
    <button aria-label="Zoom in" onClick=${() => zoom(Math.min(MAX_SCALE, scale * STEP))}>+</button>
    <button aria-pressed=${chosen === 'whole'} onClick=${() => zoom(chosen === 'whole' ? null : 'whole')}>Fit</button></div>`;
  // A finger scrolls the frame without help.
  const drag = ({ pointerType, buttons: pressed, movementX, movementY }) => {
    if (pointerType === 'mouse' && pressed === 1) frame.current.scrollBy(-movementX, -movementY);
  };
  return { scale, buttons, drag };
}
