// Helps people who use a keyboard.
import { html, useRef } from './preact.js';

/** A link that is visible only while it has the focus. It moves the focus to the element of the ref `target`. The address stays, because it names the page. */
export function Skip({ target, children }) {
  const skip = (event) => {
    event.preventDefault();
    target.current.focus();
  };
  return html`<a class="skip" href=${window.location.hash || '#/'} onClick=${skip}>${children}</a>`;
}

/** With more stops of the tab key than this, a list gets a link that skips it. */
const LONG = 10;

/** Lets the tab key pass a long list in one step. `size`: the number of its items. `what` names them. `stops`: the links in each item. */
export function Skippable({ size, what, stops = 1, children }) {
  const end = useRef(null);
  return html`${size * stops > LONG && html`<${Skip} target=${end}>Skip ${size} ${what}<//>`}${children}<div tabindex="-1" ref=${end}></div>`;
}

/** A button that ignores clicks while `isBusy`. It keeps the focus, which a disabled button loses. */
export const Button = ({ isBusy, onClick, ...rest }) => html`
  <button ...${rest} aria-disabled=${isBusy || undefined} onClick=${isBusy ? undefined : onClick} />`;
