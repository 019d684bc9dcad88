import assert from "node:assert/strict";
import { test } from "node:test";
import { Compare, Operation, type ScanOptions } from "cirrus-db";
import { Cluster } from "cirrus-db/v1/cluster";
import { Sql } from "cirrus-db/v1/sql";
import { eventually } from "../eventually.js";
import { Subscriber } from "../subscriber.js";
import { TestCluster } from "./cluster.js";

const LIBRARY = `
---@procedure echo
function echo(key, value) return value end
---@procedure keys
function keys(first, second) return { first, second } end
---@procedure refuse
function refuse(key) error("FAILED_PRECONDITION", "nur noch 0 übrig", "SOLD_OUT") end
---@procedure read
---@key key
---@param fallback string?
---@read_only
function read(key, fallback) return kv.get(key) or fallback end
`;
const BINARY = Uint8Array.of(0, 255, 128);

const cluster = await TestCluster.start(1);
await cluster.upload("t", LIBRARY);
const db = cluster.client();

test("values come back as they were stored", async () => {
  assert.equal(await db.get("nobody"), undefined);
  const large = Uint8Array.from({ length: 1 << 20 }, (_, index) => index % 251);
  for (const value of [BINARY, new Uint8Array(), large]) {
    await db.put(BINARY, value);
    assert.deepEqual(await db.get(BINARY), value);
  }
  const version = await db.put("text", "\uFEFFgrüß", { flags: 7, ttlMs: 3_600_000 });
  const entry = await db.getEntry("text", { consistency: "lease" });
  assert.deepEqual([entry?.keyText, entry?.valueText, entry?.version, entry?.flags], ["text", "\uFEFFgrüß", version, 7]);
  assert.ok(entry!.expiresAtMs! > Date.now());
  assert.deepEqual([await db.delete("text"), await db.delete("text")], [true, false]);
});

test("a value expires", async () => {
  await db.put("brief", "value", { ttlMs: 0.5 });
  await eventually("the value is gone", async () => (await db.get("brief")) === undefined);
});

test("a condition that does not hold is an error", async () => {
  const version = await db.put("lock", "mine", { condition: "absent" });
  const failed = { reason: "CONDITION_FAILED", metadata: { version: `${version}` } };
  await assert.rejects(db.put("lock", "yours", { condition: "absent" }), failed);
  await assert.rejects(db.delete("lock", { condition: { version: version + 1 } }), failed);
  assert.equal(await db.delete("lock", { condition: { version } }), true);
  await assert.rejects(db.put("lock", "yours", { condition: "present" }), { reason: "CONDITION_FAILED" });
});

test("a counter has 64 bits", async () => {
  assert.equal(await db.increment("large", 2n ** 63n - 2n), 2n ** 63n - 2n);
  assert.equal(await db.increment("large"), 2n ** 63n - 1n);
  await assert.rejects(db.increment("large"), { code: "OUT_OF_RANGE", reason: "INTEGER_OVERFLOW", outcomeUnknown: false });
});

test("a batch takes effect as a whole", async () => {
  const log = db.database("batch", "log");
  const [version, sum, existed, created] = await db.batch([
    Operation.put("{batch}.a", "1"),
    Operation.increment("{batch}.a", 2),
    Operation.delete("{batch}.b"),
    Operation.sql(log, "CREATE TABLE log (line)"),
  ]);
  assert.deepEqual([version > 0, sum, existed, created.rows], [true, 3n, false, []]);
  const failing = db.batch([Operation.increment("{batch}.a"), Operation.put("{batch}.a", "0", { condition: "absent" })]);
  await assert.rejects(failing, { reason: "CONDITION_FAILED" });
  assert.equal(await db.getText("{batch}.a"), "3");
});

test("counters are compared as numbers", async () => {
  await db.put("nine", "9");
  for (const [compare, expected] of [
    [Compare.numberEquals, [9]],
    [Compare.numberDiffers, [8, 50]],
    [Compare.numberLess, [50]],
    [Compare.numberAtMost, [9, 50]],
    [Compare.numberGreater, [8]],
    [Compare.numberAtLeast, [8, 9]],
  ] as const) {
    const holding: number[] = [];
    for (const number of [8, 9, 50]) {
      const outcome = await db.transact({ when: [compare("nine", number)] });
      if (outcome.succeeded) holding.push(number);
    }
    assert.deepEqual(holding, expected);
  }
});

test("a transaction runs one of its branches", async () => {
  const version = await db.put("order", "open");
  const transaction = {
    when: [
      Compare.present("order"),
      Compare.absent("receipt"),
      Compare.versionEquals("order", version),
      Compare.valueEquals("order", "open"),
      Compare.valueDiffers("order", "paid"),
      Compare.valueLess("order", "p"),
      Compare.valueGreater("order", "o"),
    ],
    then: [Operation.increment("credit", -30), Operation.put("order", "paid")],
    otherwise: [Operation.get("order"), Operation.get("receipt")],
  } as const;
  const first = await db.transact(transaction);
  assert.deepEqual([first.succeeded, first.results[0]], [true, -30n]);
  const second = await db.transact(transaction);
  assert.ok(!second.succeeded);
  assert.deepEqual([second.results[0]?.valueText, second.results[1]], ["paid", undefined]);
});

test("a scan has all its pages, in order", async () => {
  const keys = Array.from({ length: 2500 }, (_, index) => `scan:${`${index}`.padStart(4, "0")}`);
  await db.batch(keys.map((key) => Operation.put(key, "v")));
  const scanned = async (options: ScanOptions) => {
    const found = [];
    for await (const entry of db.scan(options)) found.push(entry.keyText + entry.valueText);
    return found;
  };
  assert.deepEqual(await scanned({ prefix: "scan:", keysOnly: true }), keys);
  assert.deepEqual(await scanned({ start: "scan:0007", end: "scan:0009" }), ["scan:0007v", "scan:0008v"]);
  assert.deepEqual(await scanned({ prefix: "scan:", limit: 1 }), ["scan:0000v"]);
  assert.deepEqual(await scanned({ limit: 0 }), []);
});

test("arguments and results keep their types", async () => {
  const hostile = JSON.parse('{"__proto__": {"admin": true}}');
  for (const value of [null, false, -7, 0.5, 2n ** 62n + 1n, "grüß", BINARY, [], [1, [true]], { a: { b: "c" } }, hostile]) {
    assert.deepEqual(await db.call("t.echo", "key", [value]), value);
  }
  assert.deepEqual(await db.call("t.echo", "key", ["a"], { asBytes: true }), Uint8Array.of(97));
  assert.deepEqual(await db.call("t.keys", ["one", "two"]), ["one", "two"]);
  assert.equal(await db.call("t.read", "nobody", ["none"], { consistency: "stale" }), "none");
});

test("a procedure's error has its code, message and reason", async () => {
  await assert.rejects(db.call("t.refuse", "key"), (error: { code: string; message: string; metadata: Record<string, string> }) => {
    assert.match(error.message, /nur noch 0 übrig/);
    assert.deepEqual([error.code, error.metadata["procedure_reason"]], ["FAILED_PRECONDITION", "SOLD_OUT"]);
    return true;
  });
});

test("cells keep their types, and a failed transaction changes nothing", async () => {
  const cells = db.database("ada", "cells");
  await cells.execute("CREATE TABLE cells (value UNIQUE)");
  const values = [null, 5, 0.5, 2n ** 63n - 1n, "grüß", BINARY];
  const inserted = await cells.execute("INSERT INTO cells VALUES (?), (?), (?), (?), (?), (?)", values);
  assert.deepEqual([inserted.affectedRows, inserted.lastInsertRowid], [6, 6]);
  const twice = { sql: "INSERT INTO cells VALUES (:value)", params: { value: "twice" } };
  await assert.rejects(cells.transaction(["DELETE FROM cells", twice, twice]), { reason: "SQL_CONSTRAINT" });
  assert.deepEqual(await cells.query("SELECT value FROM cells ORDER BY rowid"), values.map((value) => ({ value })));
  assert.deepEqual(await cells.query("SELECT $yes AS yes", { $yes: true }), [{ yes: 1 }]);
  assert.deepEqual(await cells.query("SELECT x'01' AS __proto__, 1 AS n, 2 AS n"), [{ ["__proto__"]: Uint8Array.of(1), n: 2 }]);
  await cells.remove();
  await assert.rejects(cells.remove(), { reason: "DATABASE_NOT_FOUND" });
});

test("a watch has puts and deletes, and another one continues at its position", async () => {
  const first = await db.watch("watched:");
  await db.put("watched:a", "1");
  for await (const [event] of first) {
    assert.equal(event?.type === "put" && event.entry.valueText, "1");
    break;
  }
  await db.delete("watched:a");
  for await (const events of await db.watch("watched:", { position: first.position })) {
    assert.deepEqual(events, [{ type: "delete", key: new TextEncoder().encode("watched:a") }]);
    break;
  }
});

test("a watch of one key ignores longer keys", async () => {
  const watch = await db.watchKey("exact");
  await db.put("exactly", "other");
  await db.put("exact", "mine");
  for await (const [event] of watch) {
    assert.equal(event?.type === "put" && event.entry.valueText, "mine");
    break;
  }
});

test("live queries follow their data, and one that fails recovers", async (context) => {
  const notes = db.database("live", "notes");
  await notes.execute("CREATE TABLE other (id)");
  const rows = new Subscriber(notes.liveQuery("SELECT text FROM notes WHERE text <> ?", ["hidden"]));
  context.after(rows.unsubscribe);
  await eventually("the missing table is reported", () => rows.errors.length > 0);
  await notes.transaction(["CREATE TABLE notes (text)", "INSERT INTO notes VALUES ('shown'), ('hidden')"]);
  await rows.sees([{ text: "shown" }]);

  for await (const value of db.liveCall("t.read", "live", ["none"])) {
    if (value === "set") break;
    assert.equal(value, "none");
    await db.put("live", "set");
  }
  await assert.rejects(db.liveCall("t.echo", "live").results().next(), { reason: "NOT_READ_ONLY" });
  await notes.execute("DELETE FROM notes");
  await rows.sees([]);
  assert.deepEqual([rows.results, rows.reasons], [[[{ text: "shown" }], []], [["SQL_INVALID", false]]]);
});

test("any other method can be sent", async () => {
  assert.equal((await db.raw.send(Cluster.method.status, {})).nodes.length, 1);
  const exported = db.database("ada", "exported");
  await exported.execute("CREATE TABLE t (a)");
  const chunks = [];
  for await (const { chunk } of db.raw.stream(Sql.method.export, { database: exported.name })) chunks.push(chunk);
  assert.match(Buffer.concat(chunks).toString(), /^SQLite format 3/);
});

test("a user is listed, and deleted in several steps", async () => {
  await db.batch(Array.from({ length: 600 }, (_, number) => Operation.put(`orders/${number}/{leaver}`, "")));
  const users = [];
  for await (const user of db.listUsers()) users.push(user);
  assert.ok(users.includes("leaver"));
  assert.deepEqual(await db.deleteUser("leaver"), { keys: 600, databases: 0, timers: 0 });
});
