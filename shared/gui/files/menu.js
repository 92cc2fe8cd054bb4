// The menu, and the names that it gives to addresses.
import { html, useState } from './preact.js';
import { useAnswer, withoutHash } from './parts.js';
import { isService, parseKri } from './services.js';

const MENU = [
  ['', 'Overview'], ['alarms', 'Alarms'], ['map', 'Map'], ['traffic', 'Traffic'], ['tap', 'Tap'], ['why', 'Why'], ['services', 'Services'],
  ['dataplanes', 'Proxies'], ['zones', 'Zones'], ['meshes', 'Meshes'], ['policies', 'Policies'], ['rollouts', 'Rollouts'], ['history', 'History'],
  ['events', 'Events'], ['apply', 'Apply'],
];
const GLOBAL_ONLY = ['alarms', 'zones', 'rollouts'];
const TITLES = new Map([...MENU, ['login', 'Log in'], ['nodes', 'Nodes'], ['meshservices', 'Services']]);

/** Returns the path of the menu entry that an address belongs to. `kinds` lists the resource types. */
function sectionOf([first = '', , third], kinds) {
  const collection = (first === 'meshes' && third) || first;
  if (['_why', '_tap'].includes(collection)) return collection.slice(1);
  if (collection === '_kri' || isService(collection)) return 'services';
  if (kinds.some(({ path, policy }) => policy && path === collection)) return 'policies';
  return MENU.some(([path]) => path === collection) ? collection : first;
}

/** Returns the title of the browser tab for a page address. */
export function titleOfPage(address) {
  const [first = '', second, third] = address;
  const last = address.at(-1) ?? '';
  const name = parseKri(last)?.name ?? withoutHash(last);
  if (third === '_why' && first === 'meshes') return 'Why';
  if (third === '_tap' && first === 'meshes') return `Tap: ${address[3] ?? ''}`;
  if (first === 'history' && /^\d+$/.test(second)) return `Revision ${second}`;
  if (second && ['alarms', 'map', 'traffic', 'history', 'events'].includes(first)) return `${TITLES.get(first)}: ${name}`;
  const isList = !second || (first === 'meshes' && address.length === 3);
  return (isList && TITLES.get(last)) || name;
}

/** Shows the menu. On a narrow screen a button opens it. */
export function Menu({ address, isZone }) {
  const [isOpen, open] = useState(false);
  const { answer } = useAnswer('/_resources');
  const section = sectionOf(address, answer?.resources ?? []);
  return html`<button class="menu" aria-expanded=${String(isOpen)} onClick=${() => open(!isOpen)}>Menu</button>
    <nav onClick=${() => open(false)}>${MENU.filter(([path]) => !isZone || !GLOBAL_ONLY.includes(path)).map(([path, title]) => html`
      <a href=${`#/${path}`} aria-current=${section === path ? 'page' : undefined}>${title}</a>`)}</nav>`;
}
