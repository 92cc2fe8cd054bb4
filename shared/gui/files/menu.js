// The menu, and the names that it gives to addresses.
import { html, useState } from './preact.js';
import { useAnswer, withoutHash } from './parts.js';
import { isService, parseKri } from './services.js';

/** The tabs. Each has the path and the title of its pages, and opens the first. */
const TABS = [
  [['', 'Overview']],
  [['alarms', 'Alarms']],
  [['traffic', 'Traffic'], ['map', 'Map'], ['tap', 'Tap'], ['why', 'Why']],
  [['services', 'Services'], ['dataplanes', 'Proxies'], ['zones', 'Zones'], ['meshes', 'Meshes'], ['nodes', 'Nodes']],
  [['policies', 'Policies'], ['rollouts', 'Rollouts'], ['apply', 'Apply']],
  [['history', 'History'], ['events', 'Events']],
];
const MENU = TABS.flat();
const GLOBAL_ONLY = ['alarms', 'zones', 'rollouts'];
const TITLES = new Map([...MENU, ['login', 'Log in'], ['meshservices', 'Services']]);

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

/** Shows the tabs, then `children`, then the pages of the open tab. On a narrow screen a button opens the tabs. */
export function Menu({ address, isZone, children }) {
  const [isOpen, open] = useState(false);
  const { answer } = useAnswer('/_resources');
  const section = sectionOf(address, answer?.resources ?? []);
  const tabs = TABS.map((pages) => pages.filter(([path]) => !isZone || !GLOBAL_ONLY.includes(path))).filter((pages) => pages.length);
  const current = tabs.find((pages) => pages.some(([path]) => path === section)) ?? [];
  const link = ([path, title], state) => html`<a href=${`#/${path}`} aria-current=${state || undefined}>${title}</a>`;
  return html`<button class="menu" aria-expanded=${String(isOpen)} onClick=${() => open(!isOpen)}>Menu</button>
    <nav class="tabs" aria-label="Main" onClick=${() => open(false)}>${tabs.map((pages) => link(pages[0], pages === current && 'true'))}</nav>
    ${children}
    ${current.length > 1 && html`<nav class="pages" aria-label=${current[0][1]}>${current.map((page) => link(page, page[0] === section && 'page'))}</nav>`}`;
}
