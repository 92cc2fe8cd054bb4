// Components for keyboard navigation.
import { html, useRef } from './preact.js';

/**
 * A link that is visible only while it has the focus. It moves the focus to the element of the ref `target`. It does not change the URL's fragment, because
 * that selects the page.
 */
export function Skip({ target, children }) {
  const skip = (event) => {
    event.preventDefault();
    target.current.focus();
  };
  return html`<a class="skip" href=${window.location.hash || '#/'} onClick=${skip}>${children}</a>`;
}

/** A list with more tab stops than this gets a link that skips it. */
const LONG = 10;

/** Adds a link that skips a long list. `size` is the number of items, `what` is their name, and `stops` is the number of links in each item. */
export function Skippable({ size, what, stops = 1, children }) {
  const end = useRef(null);
  return html`${size * stops > LONG && html`<${Skip} target=${end}>Skip ${size} ${what}<//>`}${children}<div tabindex="-1" ref=${end}></div>`;
}

/** A button that ignores clicks while `isBusy`. It keeps the focus, which a disabled button loses. */
export const Button = ({ isBusy, onClick, ...rest }) => html`
  <button ...${rest} aria-disabled=${isBusy || undefined} onClick=${isBusy ? undefined : onClick} />`;
