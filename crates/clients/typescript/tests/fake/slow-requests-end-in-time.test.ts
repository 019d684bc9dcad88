import assert from "node:assert/strict";
import { test } from "node:test";
import { NodeState } from "cirrus-db/v1/cluster";
import { KeyValue } from "cirrus-db/v1/key_value";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { FakeNetwork } from "./network.js";

const { increment, scan } = KeyValue.method;

test("slow requests on a healthy node keep their whole timeout, and share their questions", async () => {
  const network = new FakeNetwork({ attemptTimeoutMs: 1000 });
  network.status = {};
  const sums = Promise.all(Array.from({ length: 20 }, () => network.db.increment("visits")));
  const requests = [];
  while (requests.length < 20) requests.push(await network.next(increment));
  const entry = network.db.scan({}).next();
  const page = await network.next(scan);

  const beganMs = performance.now();
  await eventually("twice the patience has passed", () => performance.now() > beganMs + 2000);
  assert.ok(network.questions.length <= (performance.now() - beganMs) / 100);
  assert.equal(network.sent.length, 21);
  for (const request of requests) {
    assert.ok(Number.parseInt(request.headers.get("grpc-timeout") ?? "") > PATIENCE_MS / 2);
    request.answer({});
  }
  page.end();
  await Promise.all([sums, entry]);
});

const DOUBTS = {
  "a node that is not ready": { endpoints: ["http://a", "http://b"], status: { notReady: "the disk hangs" } },
  "a load balancer that has lost a node": { endpoints: ["http://a"], status: { nodes: [{ reachable: false, state: NodeState.ACTIVE }] } },
};

for (const [name, { endpoints, status }] of Object.entries(DOUBTS)) {
  test(`a request does not keep waiting for ${name}`, async () => {
    const network = new FakeNetwork({ endpoints, attemptTimeoutMs: 100 });
    network.status = status;
    const controller = new AbortController();
    const sum = network.db.increment("visits", 1, { signal: controller.signal });
    const first = await network.next(increment);
    const second = await network.next(increment);
    assert.ok(first.isAborted);
    assert.deepEqual(second.message, first.message);
    controller.abort(new Error("enough"));
    await assert.rejects(sum, /enough/);
  });
}
