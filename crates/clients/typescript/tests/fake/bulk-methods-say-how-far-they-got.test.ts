import assert from "node:assert/strict";
import { test } from "node:test";
import type { RowValues } from "cirrus-db";
import { Procedures } from "cirrus-db/v1/procedures";
import { Sql } from "cirrus-db/v1/sql";
import { FAILED_PRECONDITION, FakeNetwork } from "./network.js";

const { call } = Procedures.method;
const { execute } = Sql.method;

const echo = (text: string) => ({ procedure: "lib.echo", keys: text });

/** Returns the number of parameters in each statement of each step. */
async function parameterCounts(columnCount: number, rows: RowValues[], stepCount: number): Promise<number[][]> {
  const network = new FakeNetwork();
  const columns = Array.from({ length: columnCount }, (_, index) => `c${index}`);
  const inserted = network.db.database("ada", "notes").insertMany("notes", columns, rows);
  const counts = [];
  while (counts.length < stepCount) {
    const step = await network.next(execute);
    counts.push(step.message.statements.map(({ parameters }) => parameters.length));
    step.answer({});
  }
  assert.equal(await inserted, rows.length);
  return counts;
}

test("callMany returns each call's outcome in order, whichever call fails or finishes first", async () => {
  const network = new FakeNetwork();
  const outcomes = network.db.callMany([echo("slow"), echo("refused"), { ...echo("invalid"), args: [2n ** 64n] }, echo("quick")]);
  const [slow, refused, quick] = [await network.next(call), await network.next(call), await network.next(call)];
  refused.refuse({ code: FAILED_PRECONDITION, reason: "PROCEDURE_FAILED" });
  for (const sent of [quick, slow]) sent.answer({ value: { kind: { case: "bytes", value: sent.message.key } } });

  const seen = (await outcomes).map((outcome) => (outcome.status === "fulfilled" ? outcome.value : outcome.reason.name));
  assert.deepEqual(seen, ["slow", "CirrusError", "RangeError", "quick"]);
  assert.deepEqual(await network.db.callMany([]), []);
});

test("callMany runs a bounded number of calls at a time, and an abort keeps the results so far", async () => {
  const network = new FakeNetwork();
  const controller = new AbortController();
  const calls = Array.from({ length: 100 }, () => echo("key"));
  const outcomes = network.db.callMany(calls, { signal: controller.signal });
  (await network.next(call)).answer({ value: { kind: { case: "boolean", value: true } } });
  for (let count = 0; count < 16; count++) await network.next(call);
  controller.abort("enough");

  const aborted = Array.from({ length: 99 }, () => ({ status: "rejected", reason: "enough" }));
  assert.deepEqual(await outcomes, [{ status: "fulfilled", value: true }, ...aborted]);
  assert.equal(network.sent.length, 17);
});

test("insertMany's steps stay within the limits on rows, bytes and values, but take a row of any size", async () => {
  const rowsOf = (count: number, row: RowValues) => Array.from({ length: count }, () => row);
  assert.deepEqual(await parameterCounts(1, rowsOf(5001, [1]), 2), [Array(50).fill(100), [1]]);
  assert.deepEqual(await parameterCounts(1, rowsOf(3, ["€".repeat(150_000)]), 2), [[2], [1]]);
  assert.deepEqual(await parameterCounts(1, rowsOf(2, [new Uint8Array(2 << 20)]), 2), [[1], [1]]);
  assert.deepEqual(await parameterCounts(2000, rowsOf(8, Array(2000).fill(null)), 2), [[12_000], [4000]]);
  assert.deepEqual(await parameterCounts(1, [], 0), []);
});

test("insertMany keeps each row of a generator that reuses its array and its buffer", async () => {
  function* rows() {
    const row: [Uint8Array] = [Buffer.alloc(1)];
    for (const byte of [1, 2]) {
      row[0].fill(byte);
      yield row;
    }
  }
  const network = new FakeNetwork();
  const inserted = network.db.database("ada", "notes").insertMany("notes", ["data"], rows());
  const step = await network.next(execute);
  const blobs = step.message.statements.flatMap(({ parameters }) => parameters.map(({ kind }) => kind.value));
  assert.deepEqual(blobs, [Uint8Array.of(1), Uint8Array.of(2)]);
  step.answer({});
  await inserted;
});

test("insertMany stops at the first step that fails, and says how many rows are inserted", async () => {
  const network = new FakeNetwork();
  const rows = Array.from({ length: 12_500 }, (_, index) => [index]);
  const inserted = network.db.database("ada", "notes").insertMany("notes", ["id"], rows);
  (await network.next(execute)).answer({});
  (await network.next(execute)).refuse({ code: FAILED_PRECONDITION, reason: "SQL_CONSTRAINT" });

  await assert.rejects(inserted, { reason: "SQL_CONSTRAINT", message: /the first 5000 rows/, metadata: { inserted_rows: "5000" } });
  assert.equal(network.sent.length, 2);
});

test("insertMany sends nothing if even its last row is malformed", async () => {
  const network = new FakeNetwork();
  const notes = network.db.database("ada", "notes");
  const rows = Array.from({ length: 6000 }, () => [1]);
  await assert.rejects(notes.insertMany("notes", ["id"], [...rows, [1, 2]]), /the row at index 6000/);
  await assert.rejects(notes.insertMany("notes", ["id"], [...rows, [2n ** 64n]]), RangeError);
  await assert.rejects(notes.insertMany("notes", [], []), /at least one column/);
  assert.equal(network.sent.length, 0);
});
