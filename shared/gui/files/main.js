// The frame around all pages, and the router. Page addresses mirror the API's paths, as in #/meshes/default/meshservices.
import { html, render, useEffect, useRef, useState } from './preact.js';
import { followEvents, onTrouble, token } from './api.js';
import { Apply } from './editor.js';
import { AllEvents } from './events.js';
import { History, Revision } from './history.js';
import { Incident } from './incident.js';
import { Skip } from './keyboard.js';
import { Collection } from './lists.js';
import { MeshMap } from './map.js';
import { Menu, titleOfPage } from './menu.js';
import { Mesh, Meshes } from './mesh.js';
import { OnCall } from './on-call.js';
import { Nodes, Overview } from './overview.js';
import { useAnswer } from './parts.js';
import { Policies } from './policies.js';
import { ByKri, Resource } from './resource.js';
import { Rollout, Rollouts } from './rollouts.js';
import { Tap } from './tap.js';
import { clock } from './times.js';
import { Traffic } from './traffic.js';
import { Why } from './why.js';
import { Zone, Zones } from './zones.js';

function Login() {
  const [text, write] = useState('');
  const enter = (event) => {
    event.preventDefault();
    token.set(text.trim());
    if (address()[0] === 'login') window.location.hash = '#/';
  };
  return html`<h1>Log in</h1>
    <form onSubmit=${enter}>
      <p><label>Token<br /><input type="password" autocomplete="off" size="60" value=${text} onInput=${(event) => write(event.target.value)} /></label></p>
      <button class="main">Log in</button>
    </form>
    <p class="quiet">The first administrator's is in <code>admin-user-token</code> in a node's data folder; “ursactl token user” issues others. This tab forgets it when it is closed.</p>`;
}

/** Routes the history pages: the whole history, one revision, or one resource, as in `history/MeshTimeout/default/x`. */
function past([type, ...names]) {
  if (/^\d+$/.test(type)) return html`<${Revision} revision=${Number(type)} />`;
  const [name, mesh] = names.toReversed();
  return html`<${History} only=${type && { type, name, ...(mesh && { mesh }) }} />`;
}

function page(address) {
  const [first = '', second, third, fourth, fifth] = address;
  const path = `/${address.map(encodeURIComponent).join('/')}`;
  if (!first) return html`<${Overview} />`;
  if (first === 'login') return html`<${Login} />`;
  if (first === 'nodes') return html`<${Nodes} />`;
  if (first === 'events') return html`<${AllEvents} subject=${address.slice(1)} />`;
  if (first === 'apply') return html`<${Apply} />`;
  if (first === 'alarms') return second ? html`<${Incident} wanted=${second} />` : html`<${OnCall} />`;
  if (first === 'map') return html`<${MeshMap} wanted=${second} />`;
  if (first === 'tap') return html`<${Tap} />`;
  if (first === 'why') return html`<${Why} />`;
  if (first === 'policies') return html`<${Policies} />`;
  if (first === 'traffic') return html`<${Traffic} searched=${second} />`;
  if (first === 'rollouts') return html`<${Rollouts} />`;
  if (first === 'history') return past(address.slice(1));
  if (first === '_kri') return html`<${ByKri} kri=${second} />`;
  if (first === 'zones') return second ? html`<${Zone} name=${second} />` : html`<${Zones} />`;
  if (first !== 'meshes') return second ? html`<${Resource} path=${path} collection=${first} />` : html`<${Collection} collection=${first} />`;
  if (third === '_tap') return html`<${Tap} mesh=${second} service=${fourth} failed=${fifth === 'failed'} />`;
  if (third === '_why') return html`<${Why} mesh=${second} caller=${fourth} service=${fifth} />`;
  if (third === 'rollouts' && fourth) return html`<${Rollout} mesh=${second} name=${fourth} />`;
  if (fourth) return html`<${Resource} path=${path} collection=${third} />`;
  if (third) return html`<${Collection} mesh=${second} collection=${third} />`;
  return second ? html`<${Mesh} name=${second} />` : html`<${Meshes} />`;
}

/** Shows the logged-in user with a logout button, or a login link. */
function Who({ user }) {
  if (!token.get()) return html`<a href="#/login">Log in</a>`;
  return html`${user?.name} <button onClick=${() => token.set('')}>Log out</button>`;
}

/** Says that the control plane does not answer, and since when. */
function Trouble() {
  const [trouble, set] = useState(null);
  useEffect(() => onTrouble(set), []);
  return trouble && html`<div class="problem" role="alert">${trouble.what} This began at ${clock(trouble.since)}.</div>`;
}

const address = () => window.location.hash.replace(/^#?\/?/, '').split('/').filter(Boolean).map(decodeURIComponent);

function App() {
  const [shown, show] = useState(address());
  const { answer: site } = useAnswer('/');
  const { answer: user, error } = useAnswer('/who-am-i');
  const needsLogin = !token.get() && error?.status === 401;
  const main = useRef(null);
  const first = useRef(shown);
  const plane = site?.zone ? `zone ${site.zone}` : 'global';
  document.title = [titleOfPage(shown), 'Ursa', site && plane].filter(Boolean).join(' · ');
  useEffect(() => {
    const move = () => {
      show(address());
      window.scrollTo(0, 0);
    };
    window.addEventListener('hashchange', move);
    return () => window.removeEventListener('hashchange', move);
  }, []);
  // A new page takes the focus, so that the keyboard and screen readers continue there.
  useEffect(() => { if (shown !== first.current && !main.current.contains(document.activeElement)) main.current.focus({ preventScroll: true }); }, [shown]);
  return html`
    <header>
      <${Skip} target=${main}>Skip to content<//>
      <a class="brand" href="#/"><img src="icon.svg" alt="" width="24" height="24" /> Ursa <span class="quiet">${site && plane}</span></a>
      <${Menu} address=${shown} isZone=${Boolean(site?.zone)}><span class="who"><${Who} user=${user} /></span><//>
    </header>
    <${Trouble} />
    <main key=${shown.join('/')} ref=${main} tabindex="-1">${needsLogin ? html`<${Login} />` : page(shown)}</main>
    <footer class="quiet">${site?.hostname} ${site?.version?.split('.ursa.').at(-1)}</footer>`;
}

// `ursactl gui` passes a key in the URL. Store it as the token, and remove it from the URL.
const key = /^#key=([\w.-]+)$/.exec(window.location.hash);
if (key) {
  token.set(key[1]);
  window.history.replaceState(null, '', '#/');
}
const place = document.getElementById('page');
place.replaceChildren();
render(html`<${App} />`, place);
followEvents();
