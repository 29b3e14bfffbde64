// Run: skerry chaos exec redis.yaml -- node --test. See docs/guides/test-suites.md.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import net from 'node:net';
import { after, test } from 'node:test';

async function skerry(request, fields = {}) {
  const url = `${process.env.SKERRY_TEST_URL}/${request}`;
  const response = await fetch(url, { method: 'POST', body: JSON.stringify(fields) });
  const result = await response.json();
  if (!response.ok) throw new Error(result.detail);
  return result;
}

const sockets = [];
after(() => sockets.forEach((socket) => socket.destroy()));

async function connect() {
  const socket = net.connect(6379, 'redis');
  sockets.push(socket);
  await once(socket, 'connect', { signal: AbortSignal.timeout(1000) });
  return socket;
}

async function ping(socket) {
  socket.write('PING\r\n');
  const [reply] = await once(socket, 'data', { signal: AbortSignal.timeout(1000) });
  assert.equal(String(reply), '+PONG\r\n');
}

test('an idle connection is reset, and a new one works afterwards', async () => {
  const idle = await connect();
  await ping(idle);
  const broken = once(idle, 'error', { signal: AbortSignal.timeout(10_000) });
  const fault = await skerry('inject', { fault: 'refuse', target: 'job:redis' });
  assert.equal((await broken)[0].code, 'ECONNRESET');
  await assert.rejects(connect(), { code: 'ECONNREFUSED' });
  await skerry('heal', { fault });
  await ping(await connect());
});

test('only a timeout reveals a connection that has gone silent', async () => {
  const old = await connect();
  await skerry('inject', { fault: 'silence', target: 'job:redis' });
  await assert.rejects(ping(old), { name: 'AbortError' });
  await ping(await connect());
  await skerry('heal');
});
