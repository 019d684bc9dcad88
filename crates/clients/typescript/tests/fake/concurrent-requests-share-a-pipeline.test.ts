import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import type { CirrusError, RequestOptions } from "cirrus-db";
import { KeyValue, type PipelineRequestSchema, type PipelineResponseSchema } from "cirrus-db/v1/key_value";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { FAILED_PRECONDITION, FakeNetwork, type FakeRequest, UNAUTHENTICATED, UNAVAILABLE } from "./network.js";
import { networkOnSockets } from "./sockets.js";

const { increment, pipeline, put } = KeyValue.method;
const RESOURCE_EXHAUSTED = 8;
const UNIMPLEMENTED = 12;

type FakePipeline = FakeRequest<typeof PipelineRequestSchema, typeof PipelineResponseSchema>;

/** Starts increments by 0, 1, 2 and so on. The fake node answers each with its delta. */
function startIncrements({ db }: FakeNetwork, count: number, options: RequestOptions = {}): Promise<bigint>[] {
  return Array.from({ length: count }, (_, delta) => db.increment("key", delta, options));
}

function incrementsIn(sent: FakePipeline) {
  return sent.messages.map(({ id, request }) => (request.case === "increment" ? { id, ...request.value } : assert.fail(request.case)));
}

/** Answers the increments at these positions, or else all. */
function answer(sent: FakePipeline, ...positions: number[]): FakePipeline {
  const chosen = incrementsIn(sent).filter((_, position) => positions.length === 0 || positions.includes(position));
  return sent.send(...chosen.map(({ id, delta }) => ({ id, response: { case: "increment", value: { value: delta } } as const })));
}

async function answerPlainCalls(network: FakeNetwork, count: number): Promise<void> {
  for (let answered = 0; answered < count; answered++) {
    const sent = await network.next(increment);
    sent.answer({ value: sent.message.delta });
  }
}

test("the requests of one tick share a POST, each with its own timeout and outcome, and a slow one holds up no other", async (context) => {
  const network = await networkOnSockets(context);
  const slow = network.db.increment("key", 7, { timeoutMs: 10 * PATIENCE_MS });
  const quick = network.db.getText("key");
  const refused = network.db.call("bank.transfer", "key");
  const sent = await network.next(pipeline);
  const [first, second, third] = sent.messages.map(({ id, unordered }) => ({ id, timeoutMs: unordered?.timeoutMs ?? 0 }));
  assert.ok(first && second && third);
  assert.ok(first.timeoutMs > PATIENCE_MS && second.timeoutMs > 0 && second.timeoutMs < PATIENCE_MS);
  assert.equal(sent.headers.get("grpc-timeout"), null);

  const failure = { code: FAILED_PRECONDITION, reason: "PROCEDURE_FAILED", message: "no credit", metadata: { line: "3" } };
  sent.send({ id: third.id, response: { case: "failure", value: failure } });
  await assert.rejects(refused, { ...failure, code: "FAILED_PRECONDITION", outcomeUnknown: false });
  sent.send({ id: second.id, response: { case: "get", value: { found: true, value: Uint8Array.of(65) } } });
  assert.equal(await quick, "A");
  sent.answer({ id: first.id, response: { case: "increment", value: { value: 7n } } });
  assert.equal(await slow, 7n);
  assert.equal(network.sent.length, 1);
});

test("a lone request, a large one, and those of a client with its own fetch are plain calls", async (context) => {
  const network = await networkOnSockets(context);
  await Promise.all([...startIncrements(network, 1), answerPlainCalls(network, 1)]);

  const large = [1, 2].map(() => network.db.put("key", new Uint8Array(40_000)));
  for (const stored of large.keys()) (await network.next(put)).answer({ applied: true, version: BigInt(stored) });
  await Promise.all(large);

  const mocked = new FakeNetwork();
  await Promise.all([...startIncrements(mocked, 3), answerPlainCalls(mocked, 3)]);
});

test("no body exceeds the node's limit of 256 KiB", async (context) => {
  const network = await networkOnSockets(context);
  const puts = Array.from({ length: 20 }, () => network.db.put("key", new Uint8Array(30_000)));
  for (let received = 0; received < puts.length; ) {
    const sent = await network.next(pipeline);
    assert.ok((sent.sent.init.body as Uint8Array).length <= 256 * 1024);
    sent.send(...sent.messages.map(({ id }) => ({ id, response: { case: "put", value: { applied: true } } as const }))).end();
    received += sent.messages.length;
  }
  await Promise.all(puts);
});

const ENDINGS: Record<string, { end: (sent: FakePipeline) => void; outcomeUnknown: boolean }> = {
  "a broken connection": { end: (sent) => sent.fail("ECONNRESET"), outcomeUnknown: true },
  "a body without trailers": { end: (sent) => sent.cut(), outcomeUnknown: true },
  "an early OK": { end: (sent) => sent.end(), outcomeUnknown: true },
  "an expired token": { end: (sent) => sent.end({ code: UNAUTHENTICATED, reason: "UNAUTHENTICATED" }), outcomeUnknown: true },
  "a late refusal": { end: (sent) => sent.end({ code: RESOURCE_EXHAUSTED, reason: "TOO_MANY_REQUESTS" }), outcomeUnknown: true },
  "a node that drains": { end: (sent) => sent.end({ code: UNAVAILABLE, reason: "SHUTTING_DOWN" }), outcomeUnknown: false },
};

for (const [ending, { end, outcomeUnknown }] of Object.entries(ENDINGS)) {
  test(`after ${ending}, only the unanswered write goes to another node, with its request id and a new token`, async (context) => {
    let token = "old";
    const network = await networkOnSockets(context, { token: () => token });
    const [answered, unanswered] = startIncrements(network, 2);
    const sent = answer(await network.next(pipeline), 0);
    await answered;
    token = "new";
    end(sent);

    const again = await network.next(increment);
    assert.notEqual(again.host, sent.host);
    assert.equal(again.headers.get("authorization"), "Bearer new");
    assert.ok(again.message.requestId);
    assert.deepEqual(again.message.requestId, incrementsIn(sent)[1]?.requestId);
    again.refuse({ code: FAILED_PRECONDITION, reason: "NOT_A_NUMBER" });
    await assert.rejects(Promise.resolve(unanswered), { reason: "NOT_A_NUMBER", outcomeUnknown });
    assert.equal(network.sent.length, 2);
  });
}

test("the requests of a silent node move to another one", async (context) => {
  const network = await networkOnSockets(context, { attemptTimeoutMs: 100 });
  const controller = new AbortController();
  const outcomes = Promise.allSettled(startIncrements(network, 2, { signal: controller.signal }));
  await eventually("both nodes have been tried", () => new Set(network.sent.map(({ url }) => new URL(url).host)).size === 2);
  controller.abort();
  await outcomes;
});

const REFUSALS = [
  { code: UNIMPLEMENTED, reason: "UNSUPPORTED", pauseMs: 60_000 },
  { code: RESOURCE_EXHAUSTED, reason: "TOO_MANY_REQUESTS", pauseMs: 1000 },
  { code: RESOURCE_EXHAUSTED, reason: "SHARE_EXCEEDED", pauseMs: 1000 },
];

for (const { code, reason, pauseMs } of REFUSALS) {
  test(`a node that refuses a pipeline with ${reason} gets plain calls for ${pauseMs} ms`, async (context) => {
    let nowMs = 0;
    context.mock.method(performance, "now", () => nowMs);
    const network = await networkOnSockets(context);
    const refused = startIncrements(network, 2);
    (await network.next(pipeline)).refuse({ code, reason });
    await answerPlainCalls(network, 2);
    assert.deepEqual(await Promise.all(refused), [0n, 1n]);

    nowMs += pauseMs - 1;
    await Promise.all([...startIncrements(network, 2), answerPlainCalls(network, 2)]);

    nowMs += 1;
    const later = startIncrements(network, 2);
    answer(await network.next(pipeline)).end();
    await Promise.all(later);
  });
}

test("a wrong password is tried once for the whole pipeline", async (context) => {
  const network = await networkOnSockets(context, { login: { account: "ada", password: "wrong" } });
  const checks = startIncrements(network, 3).map((sum) => assert.rejects(sum, { reason: "UNAUTHENTICATED", outcomeUnknown: false }));
  (await network.next(pipeline)).refuse({ code: UNAUTHENTICATED, reason: "UNAUTHENTICATED" });
  await Promise.all(checks);
  assert.equal(network.sent.length, 1);
});

test("a request travels only with the token that its own caller has got", async (context) => {
  const user = new AsyncLocalStorage<string>();
  const network = await networkOnSockets(context, { token: () => user.getStore() ?? assert.fail("no context") });
  const sums = ["ada", "ada", "bob", "bob"].map((name) => user.run(name, () => network.db.increment(name)));
  for (const sent of [await network.next(pipeline), await network.next(pipeline)]) {
    for (const { key } of incrementsIn(sent)) assert.equal(sent.headers.get("authorization"), `Bearer ${Buffer.from(key)}`);
    answer(sent).end();
  }
  await Promise.all(sums);
});

test("a token callback that fails or hangs ends its request, which has had no effect", async (context) => {
  const failing = await networkOnSockets(context, { token: () => Promise.reject(new Error("signed out")) });
  await assert.rejects(failing.db.increment("key"), { code: "UNAUTHENTICATED", message: /signed out/, outcomeUnknown: false });

  const hanging = await networkOnSockets(context, { token: () => new Promise(() => undefined), timeoutMs: 20 });
  await assert.rejects(hanging.db.increment("key"), { code: "DEADLINE_EXCEEDED", message: /token callback/, outcomeUnknown: false });
});

test("an abort ends only its own request, and the connection closes once nobody waits", async (context) => {
  const network = await networkOnSockets(context);
  const [unsent, early, late] = [new AbortController(), new AbortController(), new AbortController()];
  const start = ({ signal }: AbortController) => assert.rejects(network.db.increment("key", 1, { signal }), /enough/);
  const [unsentEnds, earlyEnds, lateEnds] = [unsent, early, late].map(start);
  const kept = network.db.increment("key", 7);
  unsent.abort(new Error("enough"));
  const sent = await network.next(pipeline);
  assert.equal(sent.messages.length, 3);

  early.abort(new Error("enough"));
  await Promise.all([unsentEnds, earlyEnds]);
  answer(sent, 0, 2);
  assert.equal(await kept, 7n);

  late.abort(new Error("enough"));
  await lateEnds;
  await eventually("the connection is closed", () => sent.isAborted);
});

test("a timeout ends only its own request, whose outcome is then unknown", async (context) => {
  const network = await networkOnSockets(context);
  let nowMs = 0;
  context.mock.method(performance, "now", () => nowMs);
  const timers = context.mock.method(globalThis, "setTimeout");
  const brief = network.db.increment("key", 1, { timeoutMs: 2 * PATIENCE_MS });
  const kept = network.db.increment("key", 7, { timeoutMs: 4 * PATIENCE_MS });
  const sent = await network.next(pipeline);

  nowMs = 2 * PATIENCE_MS;
  timers.mock.calls.find((call) => call.arguments[1] === nowMs)?.arguments[0]?.();
  await assert.rejects(brief, { code: "DEADLINE_EXCEEDED", outcomeUnknown: true });
  answer(sent, 1);
  assert.equal(await kept, 7n);
  await eventually("the connection is closed", () => sent.isAborted);
});

test("a response that the node has dropped is asked for again on a connection of its own", async (context) => {
  const network = await networkOnSockets(context);
  context.mock.method(Math, "random", () => 0);
  const sums = startIncrements(network, 3);
  const sent = await network.next(pipeline);
  const response = { case: "failure", value: { code: UNAVAILABLE, reason: "OUTCOME_UNKNOWN" } } as const;
  sent.send(...sent.messages.map(({ id }) => ({ id, response }))).end();
  await answerPlainCalls(network, 3);
  assert.deepEqual(await Promise.all(sums), [0n, 1n, 2n]);
});

test("a response of the wrong kind or with an unknown id is an error, and never another request's result", async (context) => {
  const network = await networkOnSockets(context);
  const errors = Promise.all(startIncrements(network, 2).map((sum) => sum.catch((error: CirrusError) => error.message)));
  const sent = await network.next(pipeline);
  sent.send({ id: 0n, response: { case: "get", value: {} } }, { id: 9n, response: { case: "increment", value: {} } });
  assert.deepEqual(await errors, ["the node's response belongs to another kind of request", "the node's response has the unknown id 9"]);
});

test("slow requests that keep 32 pipelines open hold up no later request", async (context) => {
  const network = await networkOnSockets(context);
  const sums: Promise<bigint>[] = [];
  const open: FakePipeline[] = [];
  while (open.length < 32) {
    sums.push(...startIncrements(network, 2));
    open.push(await network.next(pipeline));
  }

  await Promise.all([...startIncrements(network, 2), answerPlainCalls(network, 2)]);
  for (const sent of open) answer(sent).end();
  await Promise.all(sums);
});

test("a burst for which a node refuses pipelines takes 512 connections at most", async (context) => {
  const network = await networkOnSockets(context);
  const sums = startIncrements(network, 768);
  const refused = [await network.next(pipeline), await network.next(pipeline), await network.next(pipeline)];
  for (const sent of refused) sent.refuse({ code: UNIMPLEMENTED, reason: "UNSUPPORTED" });
  const plain = [];
  while (plain.length < 512) plain.push(await network.next(increment));
  await assert.rejects(network.db.increment("key", 1, { timeoutMs: 50 }), { code: "DEADLINE_EXCEEDED", outcomeUnknown: false });
  assert.equal(network.sent.length, 3 + 512);

  for (const sent of plain) sent.answer({ value: sent.message.delta });
  await answerPlainCalls(network, 256);
  assert.deepEqual((await Promise.all(sums)).map(Number), [...sums.keys()]);
});

test("fewer than 2,048 slow requests hold up no burst", async (context) => {
  const network = await networkOnSockets(context);
  const controller = new AbortController();
  const slow = Promise.allSettled(startIncrements(network, 2047, { signal: controller.signal }));
  for (let count = 0; count < 8; count++) await network.next(pipeline);

  const quick = startIncrements(network, 300);
  for (let count = 0; count < 2; count++) answer(await network.next(pipeline)).end();
  await Promise.all(quick);
  controller.abort();
  await slow;
});

test("of a burst, 2,048 requests are under way, and the others wait in the client until their timeout", async (context) => {
  const network = await networkOnSockets(context);
  const controller = new AbortController();
  const outcomes = Promise.allSettled(startIncrements(network, 2048 + 256, { signal: controller.signal }));
  const first = await network.next(pipeline);
  for (let count = 1; count < 8; count++) await network.next(pipeline);
  await assert.rejects(network.db.increment("key", 1, { timeoutMs: 50 }), { code: "DEADLINE_EXCEEDED", outcomeUnknown: false });
  assert.equal(network.sent.length, 8);

  answer(first).end();
  await eventually("the waiting requests follow", () => network.sent.length > 8);
  controller.abort();
  await outcomes;
});
