// Starts what the tests in edge.test.mjs visit: an OpenID provider, an application, oauth2-proxy, a standalone zone and its gateway.
// The gateway logs browsers in at shop.test itself, and asks oauth2-proxy at portal.test.
import { spawn } from 'node:child_process';
import { openSync, readFileSync, writeFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { setTimeout as pause } from 'node:timers/promises';
import Provider from 'oidc-provider';

export const ISSUER = 'https://127.0.0.1:9443';
const SECRET = 'the-client-secret';
const file = (name) => readFileSync(`run/${name}`, 'utf8');

/** Repeats `look` until it returns something true. */
export async function until(what, look) {
  let last;
  for (const end = Date.now() + 60_000; Date.now() < end; await pause(100)) {
    try {
      if ((last = await look())) return last;
    } catch (error) {
      last = error;
    }
  }
  throw new Error(`timed out until ${what}: ${last}`);
}

function start(name, program, words, env = {}) {
  const log = openSync(`run/${name}.log`, 'w');
  return spawn(program, words, { stdio: ['ignore', log, log], env: { ...process.env, ...env } });
}

/** The provider takes any password and only Basic authentication of clients. The user `brief` gets no refresh token, and `many` is in 70 groups. */
function startProvider() {
  const client = (id, host) => ({
    client_id: id,
    client_secret: SECRET,
    grant_types: ['authorization_code', 'refresh_token'],
    redirect_uris: [`https://${host}/oauth2/callback`],
    post_logout_redirect_uris: [`https://${host}/`],
  });
  const life = (_context, _token, { clientId }) => (clientId === 'shop' ? 3 : 600);
  const provider = new Provider(ISSUER, {
    clients: [client('shop', 'shop.test'), client('portal', 'portal.test')],
    clientAuthMethods: ['client_secret_basic'],
    claims: { openid: ['sub', 'groups'], email: ['email', 'email_verified'] },
    conformIdTokenClaims: false,
    pkce: { required: () => false },
    ttl: { AccessToken: life, IdToken: life },
    issueRefreshToken: (_context, _client, code) => code.accountId !== 'brief',
    findAccount: (_context, sub) => ({
      accountId: sub,
      claims: () => ({ sub, email: `${sub}@example.com`, email_verified: true, groups: Array.from({ length: sub === 'many' ? 70 : 1 }, () => crypto.randomUUID()) }),
    }),
    async loadExistingGrant({ oidc }) {
      const grant = new oidc.provider.Grant({ clientId: oidc.client.clientId, accountId: oidc.session.accountId });
      grant.addOIDCScope('openid email profile');
      await grant.save();
      return grant;
    },
  });
  https.createServer({ key: file('tls.key'), cert: file('tls.crt') }, provider.callback()).listen(9443, '127.0.0.1');
  return provider;
}

/** Sends a request to the zone's API, and returns the body of a successful answer. */
function call(method, path, body) {
  const options = { method, ca: file('zone/tls/ca.crt'), headers: { authorization: `Bearer ${file('zone/admin-user-token').trim()}` } };
  options.headers['content-type'] = 'application/json';
  return new Promise((resolve, reject) => {
    const answered = async (answer) => {
      const text = Buffer.concat(await answer.toArray()).toString();
      answer.statusCode < 300 ? resolve(text) : reject(new Error(`${path}: ${text}`));
    };
    https.request(`https://127.0.0.1:5682${path}`, options, answered).on('error', reject).end(JSON.stringify(body));
  });
}

async function configure() {
  const put = (type, name, fields) => call('PUT', `/meshes/default/${type.toLowerCase()}s/${name}`, { type, mesh: 'default', name, ...fields });
  for (const [name, text] of Object.entries({ tls: file('tls.crt') + file('tls.key'), client: SECRET, 'provider-ca': file('ca.crt') })) {
    await until(`the zone takes the Secret ${name}`, () => put('Secret', name, { data: btoa(text) }));
  }
  const secret = (name) => ({ type: 'Secret', secretRef: { kind: 'Secret', name } });
  const proxies = { kind: 'Dataplane', labels: { 'kuma.io/workload': 'edge' } };
  const listener = (name) => ({ name, port: 443, protocol: 'HTTPS', hostname: `${name}.test`, tls: { certificates: [secret('tls')] } });
  const server = (name, port) => ({ name, endpoints: [{ address: '127.0.0.1', port }] });
  await put('MeshGateway', 'edge', {
    spec: { targetRef: proxies, listeners: [listener('shop'), listener('portal')], backends: [server('app', 8080), server('auth', 4180)] },
  });
  const login = { clientId: 'shop', clientSecret: secret('client'), caCert: secret('provider-ca') };
  const provider = { name: 'people', issuer: ISSUER, audiences: ['*'], jwks: { uri: `${ISSUER}/jwks` }, claimsToHeaders: [{ claim: 'sub', header: 'x-user' }], login };
  await put('MeshJWT', 'people', { spec: { targetRef: { ...proxies, sectionName: 'shop' }, rules: [{ default: { providers: [provider] } }] } });
  const backend = (sectionName) => ({ kind: 'GatewayBackend', sectionName });
  const rule = (value, to, filters) => ({ matches: [{ path: { type: 'PathPrefix', value } }], default: { backendRefs: [backend(to)], filters } });
  const item = (sectionName, rules) => ({ targetRef: { kind: 'MeshGateway', labels: { 'kuma.io/display-name': 'edge' }, sectionName }, rules });
  const externalAuth = { backendRef: backend('auth'), protocol: 'HTTP', responseHeaders: ['x-auth-request-email'] };
  await put('MeshHTTPRoute', 'all', {
    spec: { to: [item('shop', [rule('/', 'app')]), item('portal', [rule('/oauth2', 'auth'), rule('/', 'app', [{ type: 'ExternalAuth', externalAuth }])])] },
  });
}

/** Whether the gateway runs what was built for it, and the zone's revision stands still for a second. */
export async function isAtRest() {
  const read = async () => JSON.parse(await call('GET', '/_in-effect'));
  const [before, , after] = [await read(), await pause(1000), await read()];
  return before.inEffect && after.inEffect && before.revision === after.revision;
}

/** Starts all servers. Returns the provider, and the process of oauth2-proxy. */
export async function startAll() {
  const provider = startProvider();
  const echo = (request, answer) => answer.setHeader('content-type', 'text/plain').end(JSON.stringify({ path: request.url, ...request.headers }));
  http.createServer(echo).listen(8080, '127.0.0.1');
  await until('the provider answers', () => fetch(`${ISSUER}/jwks`));
  const flags = `--provider=oidc --oidc-issuer-url=${ISSUER} --client-id=portal --client-secret=${SECRET} --cookie-secret=${'s'.repeat(32)} \
    --redirect-url=https://portal.test/oauth2/callback --email-domain=* --upstream=static://200 --skip-provider-button --set-xauthrequest \
    --reverse-proxy --skip-auth-route=^/public`;
  const oauth2Proxy = start('oauth2-proxy', './oauth2-proxy', flags.split(/\s+/));
  start('zone-cp', `${process.env.PROGRAMS}/zone-cp`, ['run', '--zone=east', '--data-dir=run/zone']);
  await configure();
  writeFileSync('run/token', await call('POST', '/tokens/dataplane', { mesh: 'default', workload: 'edge', validFor: '1h' }));
  const networking = { address: '127.0.0.1', gateway: { type: 'DELEGATED' } };
  writeFileSync('run/edge.json', JSON.stringify({ type: 'Dataplane', mesh: 'default', name: 'edge-1', labels: { 'kuma.io/workload': 'edge' }, networking }));
  const words = `run --cp-address=https://127.0.0.1:5678 --ca-cert-file=run/zone/tls/ca.crt --dataplane-token-file=run/token \
    --dataplane-file=run/edge.json --work-dir=${process.cwd()}/run/gateway --dns-enabled=false`;
  // The gateway trusts the provider only by the policy's caCert.
  start('gateway', `${process.env.PROGRAMS}/dataplane`, [...words.split(/\s+/), `--envoy=${process.env.ENVOY}`], { SSL_CERT_FILE: '' });
  return { provider, oauth2Proxy };
}
