import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "cirrus-db/v1/cluster";
import { KeyValue } from "cirrus-db/v1/key_value";
import { RequestIds } from "../../dist/transport/request-ids.js";
import { FAILED_PRECONDITION, FakeNetwork, UNAVAILABLE } from "./network.js";

const { increment } = KeyValue.method;
const FAR_FUTURE_MS = 4_000_000_000_000;
const WRONG_TIME = { code: FAILED_PRECONDITION, reason: "REQUEST_ID_EXPIRED", metadata: { clock_ms: `${FAR_FUTURE_MS}` } };

test("a write whose answer is lost goes to another node with the same id", async () => {
  const network = new FakeNetwork();
  const sum = network.db.increment("visits");
  const first = await network.next(increment);
  first.fail("ECONNRESET");
  const second = await network.next(increment);
  second.send({ value: 99n }).cut();
  const third = await network.next(increment);
  third.end({ code: UNAVAILABLE, reason: "OUTCOME_UNKNOWN" });
  const fourth = await network.next(increment);
  fourth.answer({ value: 1n });
  assert.equal(await sum, 1n);
  assert.equal(new Set([first.host, second.host, third.host]).size, 3);
  assert.equal(first.message.requestId?.clientId.length, 16);
  for (const retry of [second, third, fourth]) assert.deepEqual(retry.message, first.message);
});

test("a silent node is left", async () => {
  const network = new FakeNetwork({ attemptTimeoutMs: 20 });
  const controller = new AbortController();
  const sum = network.db.increment("visits", 1, { signal: controller.signal });
  const [first, second] = [await network.next(increment), await network.next(increment)];
  assert.ok(first.isAborted);
  assert.notEqual(second.host, first.host);
  controller.abort(new Error("enough"));
  await assert.rejects(sum, /enough/);
});

test("requests that fail together move the client on by one node", async () => {
  const network = new FakeNetwork();
  const sums = Promise.all([1, 2, 3].map(() => network.db.increment("visits")));
  const nextThree = async () => [await network.next(increment), await network.next(increment), await network.next(increment)];
  const failed = await nextThree();
  for (const request of failed) request.fail("ECONNRESET");
  const retries = await nextThree();
  for (const retry of retries) retry.answer({});
  await sums;
  assert.equal(new Set(retries.map(({ host }) => host)).size, 1);
  assert.notEqual(retries[0]?.host, failed[0]?.host);
});

test("an id acknowledges only the writes that have ended", async () => {
  const network = new FakeNetwork();
  const write = async () => {
    const sum = network.db.increment("visits");
    const request = await network.next(increment);
    const { sequence, acknowledgedBelow } = request.message.requestId!;
    return { id: [sequence, acknowledgedBelow], finish: () => (request.answer({}), sum) };
  };
  const [slow, quick] = [await write(), await write()];
  await quick.finish();
  const third = await write();
  await slow.finish();
  const fourth = await write();
  await Promise.all([third.finish(), fourth.finish()]);
  assert.deepEqual([slow.id, quick.id, third.id, fourth.id], [[1n, 1n], [2n, 1n], [3n, 1n], [4n, 3n]]);
});

test("one slow write does not fill the session", () => {
  const ids = new RequestIds();
  const slow = ids.begin();
  const clients = new Set<Uint8Array>([slow.id.clientId]);
  for (let count = 0; count < 10_000; count++) {
    const { id, settle } = ids.begin();
    assert.ok(id.sequence - id.acknowledgedBelow < 1024n);
    clients.add(id.clientId);
    settle();
  }
  assert.equal(clients.size, 2);
});

test("a wrong clock is corrected, for this write and for later ones", async () => {
  const network = new FakeNetwork();
  const sum = network.db.increment("visits");
  (await network.next(increment)).refuse(WRONG_TIME);
  const renewed = await network.next(increment);
  renewed.answer({ value: 1n });
  assert.equal(await sum, 1n);
  const { sequence, acknowledgedBelow, sentAtMs } = renewed.message.requestId!;
  assert.deepEqual([sequence, acknowledgedBelow, sentAtMs], [2n, 2n, BigInt(FAR_FUTURE_MS)]);

  const later = network.db.increment("visits");
  const request = await network.next(increment);
  request.answer({});
  await later;
  assert.ok(request.message.requestId!.sentAtMs >= FAR_FUTURE_MS);
});

test("a write that may have taken effect never gets a new id", async () => {
  const network = new FakeNetwork();
  const sum = network.db.increment("visits");
  (await network.next(increment)).fail("ECONNRESET");
  (await network.next(increment)).refuse(WRONG_TIME);
  await assert.rejects(sum, { reason: "REQUEST_ID_EXPIRED", outcomeUnknown: true });
});

test("a write gets a new id only once", async () => {
  const network = new FakeNetwork();
  const sum = network.db.increment("visits");
  (await network.next(increment)).fail("ECONNREFUSED");
  (await network.next(increment)).refuse(WRONG_TIME);
  (await network.next(increment)).refuse(WRONG_TIME);
  await assert.rejects(sum, { reason: "REQUEST_ID_EXPIRED", outcomeUnknown: false });
});

test("the caller's own id is left alone", async () => {
  const network = new FakeNetwork();
  const sum = network.db.raw.send(increment, { requestId: { clientId: Uint8Array.of(1), sequence: 7n } });
  const request = await network.next(increment);
  request.refuse(WRONG_TIME);
  await assert.rejects(sum, { reason: "REQUEST_ID_EXPIRED" });
  assert.equal(request.message.requestId?.sequence, 7n);
});

test("a kill whose answer is lost does not say that it has killed nothing", async () => {
  const network = new FakeNetwork();
  const { killActivity } = Cluster.method;
  const kill = network.db.raw.send(killActivity, {});
  (await network.next(killActivity)).fail("ECONNRESET");
  (await network.next(killActivity)).answer({ killed: false });
  await assert.rejects(kill, { reason: "KILL_UNCERTAIN", outcomeUnknown: true });
});
