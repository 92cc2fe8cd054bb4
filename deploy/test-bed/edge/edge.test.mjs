// A user's visits to a gateway, in Chromium. test.sh runs this file.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { after, test } from 'node:test';
import puppeteer from 'puppeteer-core';
import { ISSUER, isAtRest, startAll, until } from './servers.mjs';

const { provider, oauth2Proxy } = await startAll();
const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
  acceptInsecureCerts: true,
  args: ['--no-sandbox', '--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
});
after(async () => {
  await browser.close();
  // The servers would keep this process alive. They end with it.
  setImmediate(() => process.exit());
});

const text = (page) => page.evaluate(() => document.body.innerText);
const received = async (page) => JSON.parse(await text(page));
const submit = (page, button) => Promise.all([page.waitForNavigation(), page.click(button)]);
const asksForPassword = async (page) => page.url().startsWith(ISSUER) && (await page.$('[name=password]')) !== null;
const fetched = (page, path, headers = {}) =>
  page.evaluate((...given) => fetch(given[0], { headers: given[1] }).then(async (answer) => [answer.status, await answer.text()]), path, headers);

/** Opens an address in a browser without cookies, and logs in. */
async function logIn(user, address = 'https://shop.test/cart?item=1') {
  const page = await (await browser.createBrowserContext()).newPage();
  await until('the provider asks for a password', async () => (await page.goto(address)) && asksForPassword(page));
  await page.type('[name=login]', user);
  await page.type('[name=password]', 'any');
  await submit(page, '[type=submit]');
  return page;
}

test('a user logs in, and the application gets the name but no session cookie', async () => {
  const page = await logIn('jane');
  const got = await received(page);
  assert.deepEqual([got.path, got['x-user'], got.cookie], ['/cart?item=1', 'jane', undefined]);
  const [, own] = await fetched(page, '/', { authorization: 'Basic b3du', 'x-user': 'forged' });
  assert.deepEqual([JSON.parse(own).authorization, JSON.parse(own)['x-user']], ['Basic b3du', 'jane']);
});

test('the session outlives its first tokens', async () => {
  const page = await logIn('jane');
  let renewals = 0;
  provider.on('grant.success', ({ oidc }) => (renewals += oidc.params.grant_type === 'refresh_token'));
  const statuses = new Set();
  await until('the session is renewed twice', async () => statuses.add((await fetched(page, '/'))[0]) && renewals >= 2);
  assert.deepEqual([...statuses], [200]);
});

test('after logging out, the provider asks for the password again', async () => {
  const page = await logIn('jane');
  await page.goto('https://shop.test/oauth2/logout');
  await submit(page, '[name=logout]');
  assert.ok(await asksForPassword(page), await text(page));
});

test('a page that loads 50 images after its session has ended leaves no cookies, and logs in again', async () => {
  const page = await logIn('brief');
  await until('the session ends', async () => (await fetched(page, '/'))[0] === 401);
  await page.evaluate(() => {
    const load = (_, n) => new Promise((done) => Object.assign(new Image(), { onload: done, onerror: done, src: `/${n}.png` }));
    return Promise.all(Array.from({ length: 50 }, load));
  });
  assert.deepEqual((await page.cookies('https://shop.test/')).map((cookie) => cookie.name).filter((name) => /nonce|verifier/.test(name)), []);
  await page.reload();
  assert.equal((await received(page))['x-user'], 'brief');
});

test('150 cookies reach the application', async () => {
  const page = await logIn('jane');
  await page.evaluate(() => Array.from({ length: 150 }, (_, n) => (document.cookie = `c${n}=v`)));
  // Chromium stores the cookies after the script has returned.
  await until('all arrive', async () => JSON.parse((await fetched(page, '/'))[1]).cookie.split(';').length === 150);
});

test('a user whose token is too large for a cookie is told so', async () => {
  assert.match(await text(await logIn('many')), /ID token is too large/);
});

test('oauth2-proxy logs a user in, cannot be deceived, and closes the route when it is gone', async () => {
  const page = await logIn('jane', 'https://portal.test/reports?year=1');
  const got = await received(page);
  assert.deepEqual([got.path, got['x-auth-request-email']], ['/reports?year=1', 'jane@example.com']);

  const stranger = await (await browser.createBrowserContext()).newPage();
  await stranger.setExtraHTTPHeaders({ 'x-auth-request-email': 'boss@example.com', 'x-forwarded-uri': '/public' });
  await stranger.goto('https://portal.test/public');
  assert.equal((await received(stranger))['x-auth-request-email'], undefined);
  await stranger.goto('https://portal.test/reports');
  assert.ok(await asksForPassword(stranger), await text(stranger));

  oauth2Proxy.kill();
  await once(oauth2Proxy, 'exit');
  assert.equal((await fetched(page, '/reports'))[0], 503);
});

test('the gateway runs what was built for it, and the revision stands still', () => until('the zone is at rest', isAtRest));
