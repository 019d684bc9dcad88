import assert from "node:assert/strict";
import { test } from "node:test";
import { KeyValue } from "cirrus-db/v1/key_value";
import { FakeNetwork, FakeRequest, type Refusal, UNAVAILABLE } from "./network.js";

const OVERLOADED = { code: 8, reason: "MAILBOX_FULL", retryAfterMs: 20 };
const REQUESTS = 300;

/** Sends many writes at once. `refusalOf` gets the number of each attempt, counted over all of them. */
async function burst(timeoutMs: number, refusalOf: (number: number) => Refusal | undefined) {
  let attempts = 0;
  const fetch = (url: string, init: RequestInit) =>
    new Promise<Response>((resolve, reject) => {
      const request = new FakeRequest(KeyValue.method.increment, { url, init, resolve, reject });
      const refusal = refusalOf(attempts++);
      if (refusal === undefined) request.answer({});
      else request.refuse(refusal);
    });
  const { db } = new FakeNetwork({ fetch, timeoutMs });
  const ends = await Promise.allSettled(Array.from({ length: REQUESTS }, () => db.increment("visits")));
  return { attempts, failures: ends.filter(({ status }) => status === "rejected").length };
}

test("an overloaded cluster gets few retries", async () => {
  const { attempts, failures } = await burst(2000, () => OVERLOADED);
  assert.equal(failures, REQUESTS);
  // The full budget, and ten retries for each second.
  assert.ok(attempts <= REQUESTS + 100 + 21, `${attempts}`);
});

test("a burst beyond the budget still gets through", async () => {
  const { failures } = await burst(120_000, (number) => (number < REQUESTS ? OVERLOADED : undefined));
  assert.equal(failures, 0);
});

for (const reason of ["NO_LEADER", "OUTCOME_UNKNOWN"]) {
  test(`after ${reason}, retries need no budget`, async () => {
    const failover = { code: UNAVAILABLE, reason };
    const later = reason === "OUTCOME_UNKNOWN" ? OVERLOADED : failover;
    // With the budget, this many retries would take longer than the timeout.
    const refusalOf = (number: number) => (number < REQUESTS ? failover : number < 5 * REQUESTS ? later : undefined);
    assert.equal((await burst(60_000, refusalOf)).failures, 0);
  });
}
