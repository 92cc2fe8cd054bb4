// The links from a service to its single calls, and to the user's own logs, traces and dashboards.
import { html, useEffect, useState } from './preact.js';
import { get } from './api.js';
import { to } from './parts.js';
import { kriOf, qualified } from './services.js';

/** The request for the setting `links`. It changes only when the control plane restarts, so all components share one answer. */
let configured = null;

/** Links to the page Tap and to each configured tool. With `failed`, the tap opens with only the bad calls. */
export function ServiceLinks({ mesh, service, failed }) {
  const [links, set] = useState([]);
  useEffect(() => {
    configured ??= get('/_links');
    configured.then(({ items }) => set(items), () => { configured = null; });
  }, []);
  if (!kriOf(mesh, service)) return null;
  const values = { mesh, zone: '', namespace: '', ...service, service: service.name };
  const filled = (url) => url.replace(/\{(service|namespace|zone|mesh)\}/g, (_, name) => encodeURIComponent(values[name]));
  return html`<span class="links"><a href=${to('meshes', mesh, '_tap', qualified(service.name, service.namespace), ...(failed ? ['failed'] : []))}>Tap</a>
    ${links.map(({ title, url }) => html` <a href=${filled(url)} target="_blank" rel="noreferrer">${title}</a>`)}</span>`;
}
