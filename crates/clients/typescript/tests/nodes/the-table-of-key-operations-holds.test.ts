// Runs the table that tests/key_operations/README.md describes.
import assert from "node:assert/strict";
import { test } from "node:test";
import { CirrusError, Compare, Operation } from "cirrus-db";
import { readFromRepository } from "../repository.js";
import { TestCluster } from "./cluster.js";

const HOUR_MS = 3_600_000;

const cluster = await TestCluster.start(1, { CIRRUS_SHARDS: "4" });
const db = cluster.client();

function operation(row: any) {
  if (row.do === "increment") return Operation.increment(row.key, row.by);
  return row.do === "expire" ? Operation.expire(row.key, row.ttl_ms) : Operation.persist(row.key);
}

type Operations = ReturnType<typeof operation>[];

/** A sum is a `bigint`. Any other result is a version, if the key had a value. */
function plain(result: unknown): number | boolean {
  return typeof result === "bigint" ? Number(result) : result !== undefined;
}

async function run(row: any): Promise<unknown> {
  const condition = row.if_version === undefined ? undefined : { version: row.if_version };
  switch (row.do) {
    case "get":
      return db.getText(row.key);
    case "hours_left": {
      const expiresAtMs = (await db.getEntry(row.key))?.expiresAtMs;
      return expiresAtMs && Math.round((expiresAtMs - Date.now()) / HOUR_MS);
    }
    case "get_many":
      return (await db.getMany(row.keys)).map((entry) => entry?.valueText ?? null);
    case "put": {
      const options = { ttlMs: row.ttl_ms, keepTtl: row.keep_ttl, condition };
      if (row.return_previous) return (await db.put(row.key, row.value, { ...options, returnPrevious: true }))?.valueText;
      return plain(await db.put(row.key, row.value, options));
    }
    case "delete":
      return row.return_previous ? (await db.delete(row.key, { returnPrevious: true }))?.valueText : db.delete(row.key);
    case "increment":
      return plain(await db.increment(row.key, row.by));
    case "expire":
      return plain(await db.expire(row.key, row.ttl_ms, { condition }));
    case "persist":
      return plain(await db.persist(row.key, { condition }));
    case "scan": {
      const { entries, cursor } = await db.scanPage(row);
      return { values: entries.map((entry) => entry.valueText), cursor: cursor ? Buffer.from(cursor).toString() : null };
    }
    case "count":
      return db.count(row);
    case "delete_range":
      return db.deleteRange(row);
    case "batch":
      return (await db.batch<Operations>(row.writes.map(operation))).map(plain);
    case "transact": {
      const when = [Compare.numberAtLeast(row.key, row.at_least)];
      const then: Operations = row.success.map(operation);
      const otherwise: Operations = row.failure.map(operation);
      const { succeeded, results } = await db.transact({ when, then, otherwise });
      return { succeeded, results: results.map(plain) };
    }
    default:
      assert.fail(`unknown operation ${row.do}`);
  }
}

test("each row has the result that the table shows", async () => {
  for (const row of JSON.parse(readFromRepository("tests/key_operations/table.json"))) {
    const result = await run(row).catch((error) => (error instanceof CirrusError ? { error: error.reason } : Promise.reject(error)));
    assert.deepEqual({ ...row, gives: result ?? null }, row);
  }
});
