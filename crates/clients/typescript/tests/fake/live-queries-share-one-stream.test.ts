import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { encodeValue } from "cirrus-db";
import { Live } from "cirrus-db/v1/live";
import { eventually } from "../eventually.js";
import { Subscriber } from "../subscriber.js";
import { FakeNetwork, type FakeRequest, UNAUTHENTICATED, UNAVAILABLE } from "./network.js";

const { subscribe } = Live.method;

function result(index: number, value: number) {
  return { index, outcome: { case: "call", value: { value: encodeValue(value) } }, digest: Uint8Array.of(value) } as const;
}

function unchanged(index: number) {
  return { index, outcome: { case: "unchanged", value: true } } as const;
}

function failure(index: number, code: number, reason: string, hasEnded: boolean) {
  return { index, outcome: { case: "failure", value: { code, reason } }, digest: Uint8Array.of(255), hasEnded } as const;
}

/** Returns the procedure and the known digest of each query. */
function asked({ message }: FakeRequest<typeof subscribe.input, typeof subscribe.output>): string[] {
  return message.queries.map(({ query, knownDigest }) => `${query.case === "call" && query.value.procedure}:${knownDigest}`);
}

function follow(network: FakeNetwork, procedure: string) {
  return new Subscriber(network.db.liveCall(procedure, "key"));
}

test("equal queries share an entry, and a changed set opens one new stream with the known digests", async () => {
  const network = new FakeNetwork();
  const [a, twin, b] = [follow(network, "a"), follow(network, "a"), follow(network, "b")];
  const first = (await network.next(subscribe)).send({}, result(0, 1), result(1, 2));
  await Promise.all([a.sees(1), twin.sees(1), b.sees(2)]);
  assert.deepEqual(asked(first), ["a:", "b:"]);

  a.unsubscribe();
  twin.unsubscribe();
  const late = follow(network, "a");
  await late.sees(1);
  assert.equal(network.sent.length, 1);

  b.unsubscribe();
  const [c, d] = [follow(network, "c"), follow(network, "d")];
  const second = (await network.next(subscribe)).send({}, unchanged(0), result(1, 3), result(2, 4));
  await Promise.all([c.sees(3), d.sees(4)]);
  assert.deepEqual(asked(second), ["a:1", "c:", "d:"]);
  assert.deepEqual([first.isAborted, late.results], [true, [1]]);

  for (const subscriber of [late, c, d]) subscriber.unsubscribe();
  await nextTurn();
  assert.deepEqual([second.isAborted, network.sent.length], [true, 2]);
});

test("a lost node and a node that cannot run a query are left without an error", async () => {
  const network = new FakeNetwork();
  const a = follow(network, "a");
  const first = (await network.next(subscribe)).send({}, result(0, 1));
  await a.sees(1);
  first.fail("ECONNRESET");
  const second = (await network.next(subscribe)).send({}, failure(0, UNAVAILABLE, "NO_LEADER", false));
  const third = (await network.next(subscribe)).send({}, result(0, 2));
  await a.sees(2);
  a.unsubscribe();
  assert.equal(new Set([first.host, second.host, third.host]).size, 3);
  assert.deepEqual([asked(third), a.results, a.errors], [["a:1"], [1, 2], []]);
});

test("a node that is silent for longer than it has promised is left", async () => {
  const network = new FakeNetwork({ attemptTimeoutMs: 500 });
  const a = follow(network, "a");
  const first = (await network.next(subscribe)).send({ nextWithinMs: 10 });
  const second = await network.next(subscribe);
  a.unsubscribe();
  assert.ok(first.isAborted);
  assert.notEqual(second.host, first.host);
});

test("a long outage is reported once, and so is its end, even if nothing has changed", async () => {
  const network = new FakeNetwork({ timeoutMs: 20 });
  const a = follow(network, "a");
  const first = (await network.next(subscribe)).send({}, result(0, 1));
  await a.sees(1);
  first.cut();
  await eventually("the outage is reported", () => a.errors.length > 0);
  (await network.next(subscribe)).fail("ECONNREFUSED");
  (await network.next(subscribe)).send({}, unchanged(0));
  await eventually("the result is back", () => a.results.length === 2);
  a.unsubscribe();
  assert.deepEqual([a.results, a.reasons], [[1, 1], [[undefined, false]]]);
});

test("a query's failure leaves the others alone, and only an ended query is dropped", async () => {
  const network = new FakeNetwork();
  const [a, b] = [follow(network, "a"), follow(network, "b")];
  (await network.next(subscribe)).send({}, failure(0, 7, "PERMISSION_DENIED", true), failure(1, 10, "PROCEDURE_FAILED", false)).cut();
  const second = (await network.next(subscribe)).send({}, result(0, 1));
  await b.sees(1);
  b.unsubscribe();
  assert.deepEqual([asked(second), a.reasons, b.reasons], [["b:255"], [["PERMISSION_DENIED", true]], [["PROCEDURE_FAILED", false]]]);
});

test("queries outlive a token, but not a refusal of the next one", async () => {
  let tokens = 0;
  const network = new FakeNetwork({ token: () => (++tokens === 2 ? Promise.reject(new Error("offline")) : `token${tokens}`) });
  const a = follow(network, "a");
  const expired = failure(0, UNAUTHENTICATED, "UNAUTHENTICATED", true);
  (await network.next(subscribe)).send({}, result(0, 1), expired).end();
  const second = await network.next(subscribe);
  assert.equal(second.headers.get("authorization"), "Bearer token3");
  second.send({}, result(0, 2)).end({ code: UNAUTHENTICATED, reason: "UNAUTHENTICATED" });
  (await network.next(subscribe)).refuse({ code: UNAUTHENTICATED, reason: "UNAUTHENTICATED" });
  await eventually("the query ends", () => a.errors.length > 0);
  assert.deepEqual([a.results, a.reasons], [[1, 2], [["UNAUTHENTICATED", true]]]);
});

test("a slow loop gets the latest result, and its signal ends the stream", async () => {
  const network = new FakeNetwork();
  const controller = new AbortController();
  const results = network.db.liveCall("a", "key").results(controller);
  const [first, witness] = [results.next(), follow(network, "a")];
  const stream = (await network.next(subscribe)).send({}, result(0, 1));
  assert.equal((await first).value, 1);
  stream.send(result(0, 2), result(0, 3));
  await witness.sees(3);
  witness.unsubscribe();
  assert.equal((await results.next()).value, 3);
  const waiting = results.next();
  controller.abort();
  await assert.rejects(waiting, { name: "AbortError" });
  await eventually("the stream ends", () => stream.isAborted);
});

test("one query too many is refused, instead of the whole stream", () => {
  const network = new FakeNetwork();
  const subscribers = Array.from({ length: 1000 }, (_, index) => follow(network, `p${index}`));
  assert.throws(() => follow(network, "another"), RangeError);
  for (const subscriber of subscribers) subscriber.unsubscribe();
});
