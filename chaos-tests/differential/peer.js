// An HTTP client, or a server at the port in the first argument.
const { createHash } = require('node:crypto');
const { writeSync } = require('node:fs');
const http = require('node:http');
const { createInterface } = require('node:readline');
const { Readable } = require('node:stream');
const { setTimeout: sleep } = require('node:timers/promises');

const LINE = Array.from({ length: 250 }, (_, i) => String.fromCharCode(97 + (i % 26))).join('') + '\n';
const PIECE = Buffer.from(LINE.repeat(256));

class Script {
  /** @param {string} url */
  constructor(url) {
    this.fields = new URL(url, 'http://a').searchParams;
  }

  /** @param {string} name */
  get(name) {
    return Number(this.fields.get(name) ?? -1);
  }

  /** Sleeps if the pause lies between two offsets of a body. @param {string} name @param {number} before @param {number} after */
  async pause(name, before, after) {
    const at = this.get(`${name}At`);
    if (before <= at && at < after) await sleep(this.get(`${name}Ms`));
  }

  /** @param {number} size @param {string} pause */
  async *pieces(size, pause) {
    for (let at = 0; at < size; at += PIECE.length) {
      const piece = PIECE.subarray(0, size - at);
      await this.pause(pause, at, at + piece.length);
      yield piece;
    }
  }

  /** @param {AsyncIterable<Buffer>} pieces @param {string} pause */
  async digest(pieces, pause) {
    const sha = createHash('sha256');
    let size = 0;
    for await (const piece of pieces) {
      sha.update(piece);
      await this.pause(pause, size, (size += piece.length));
    }
    return `${size}:${sha.digest('hex')}`;
  }
}

/** @param {string} url @param {Script} script */
async function call(url, script) {
  const [up, cancel] = [script.get('up'), script.get('cancel')];
  const request = http.request(url, {
    method: up < 0 ? 'GET' : 'POST',
    headers: up < 0 || script.get('chunked') === 1 ? {} : { 'content-length': up },
    agent: script.get('close') === 1 ? false : undefined,
    signal: cancel < 0 ? undefined : AbortSignal.timeout(cancel),
  });
  Readable.from(script.pieces(up, 'clientWrite')).pipe(request);
  const response = await new Promise((resolve, reject) => request.on('response', resolve).on('error', reject));
  const body = await script.digest(response, 'clientRead');
  if (!request.writableEnded) request.destroy();
  return `${response.statusCode} ${body} ${response.trailers['x-sum'] ?? '-'} -`;
}

/** @param {http.IncomingMessage} request @param {http.ServerResponse} response */
async function serve(request, response) {
  const script = new Script(request.url ?? '');
  const [breakAt, framing, { socket }] = [script.get('breakAt'), script.fields.get('framing'), request];
  const report = (/** @type {string} */ received) => writeSync(1, `${script.fields.get('id')} ${received}\n`);
  const receive = () => script.digest(request, 'serverRead').then(report, () => report('error'));
  // Node closes a connection that is silent for 5 s after its response, even during an upload.
  const giveUp = () => report('idle');
  if (script.get('readsOn') === 1) socket.prependOnceListener('timeout', giveUp), receive().then(() => socket.off('timeout', giveUp));
  else if (script.get('early') === 1) report('unread');
  else await receive();
  await sleep(Math.max(script.get('delay'), 0));
  response.statusCode = script.get('status');
  if (framing === 'length') response.setHeader('content-length', script.get('down'));
  if (framing === 'close') response.removeHeader('transfer-encoding'), response.setHeader('connection', 'close');
  for await (const piece of script.pieces(breakAt < 0 ? script.get('down') : breakAt, 'serverWrite')) {
    await new Promise(written => response.write(piece, written));
  }
  if (breakAt >= 0) return script.get('reset') === 1 ? socket.resetAndDestroy() : socket.destroy();
  if (script.get('trailer') === 1) response.addTrailers({ 'x-sum': '1' });
  response.end();
}

if (process.argv.length > 2) {
  http.createServer(serve).listen(Number(process.argv[2]), '127.0.0.1');
} else {
  createInterface({ input: process.stdin }).on('line', async url => {
    const script = new Script(url);
    console.log(script.fields.get('id'), await call(url, script).catch(error => `- - - ${error.code} ${error.message}`));
  });
}
