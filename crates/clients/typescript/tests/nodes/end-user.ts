// The client in concurrent-calls-travel-in-pipelines.test.ts. Its arguments are an endpoint and a token for the user "ada".
import assert from "node:assert/strict";
import { Cirrus } from "cirrus-db";
import { PATIENCE_MS } from "../eventually.js";
import { methodsSentDuring } from "./sent-methods.js";

const [endpoint = "", token] = process.argv.slice(2);
const db = new Cirrus({ endpoints: [endpoint], token, timeoutMs: PATIENCE_MS, attemptTimeoutMs: PATIENCE_MS });

const methods = await methodsSentDuring(async () => {
  assert.deepEqual(await Promise.all([db.increment("{ada}.a", 1), db.increment("{ada}.b", 2)]), [1n, 2n]);
});
assert.deepEqual(methods, ["Pipeline", "Increment", "Increment"]);
