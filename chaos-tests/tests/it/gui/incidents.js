// Runs in the page, and replaces the control plane's responses about alarms. The test defines `markup`, a text that must stay text.
const ago = (minutes) => new Date(Date.now() - minutes * 60_000).toISOString();
const service = (name, zone = 'east') => ({ type: 'MeshService', zone, name });
const alarm = (called, more) => ({
  mesh: 'default', service: called, what: 'failed', certain: true, callers: [], since: ago(40), summary: `Calls to ${called.name} fail: 100%`, ...more,
});
const [cart, pay, ship] = [service('cart'), service('pay', 'west'), service('ship', 'west')];
const change = { blame: 'change', cause: { revision: 7, after: 6, zone: 'east', score: 0.9, touched: 2, worse: 2 }, changes: [{ type: 'MeshTimeout', name: markup }] };

// Six alarms are three incidents: an ingress with a consequence, a change that harms two services, and a denial.
const alarms = [
  alarm(service('checkout'), { blame: 'dependency', root: ship, since: ago(6) }),
  alarm(pay, { blame: 'ingress', services: [pay, ship], since: ago(5) }),
  alarm(cart, { ...change, what: 'slow', summary: 'Calls to cart are slow: 900 ms' }),
  alarm(cart, change),
  alarm(service('db'), { ...change, since: ago(39) }),
  alarm(cart, { blame: 'denial', what: 'refused', certain: false, since: ago(1), summary: 'Calls from report to cart are denied' }),
];
const checks = [
  ...alarms.map(({ mesh, service: { type, ...named }, certain, summary }) => ({
    check: 'calls', verdict: certain ? 'failed' : 'warning', message: `${summary}. A reason`, subject: { mesh, kind: type, ...named },
  })),
  { check: 'zones', code: 'ingress-down', verdict: 'failed', message: 'Other zones cannot call zone west', subject: { zone: 'west' } },
  { check: 'zones', code: 'ingress-down', verdict: 'failed', message: 'Other zones cannot call zone north', subject: { zone: 'north' } },
];
const tracked = {
  id: 'a1', state: 'firing', severity: 'critical', summary: 'Calls to cart fail: 100%', mesh: 'default', called: cart, affected: [cart, service('db')],
  since: ago(40), notified: ['chat'], notifications: [{ receiver: 'chat', at: ago(39), about: 'start' }],
};
const responses = {
  '/traffic/alarms': { alarms },
  '/_health': { verdict: 'failed', checks, zones: [] },
  '/alarms': { items: [tracked], missing: [], receivers: [{ name: 'chat' }, { name: 'pager', problem: markup }] },
};
const send = window.fetch;
window.fetch = async (url, options) => (url.pathname in responses ? Response.json(responses[url.pathname]) : send(url, options));
