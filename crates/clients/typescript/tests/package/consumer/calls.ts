// This program is only compiled. Each line after `@ts-expect-error` must be rejected.
import { Cirrus, Compare, type Entry, type LiveQuery, Operation, type Value } from "cirrus-db";
import { Cluster } from "cirrus-db/v1/cluster";
import { KeyValue } from "cirrus-db/v1/key_value";
import type { Procedures } from "./procedures.js";

const db = new Cirrus<Procedures>({ endpoints: ["http://127.0.0.1:7181"], token: async () => "token", fetch });

await db.call("bank.transfer", ["ada", Uint8Array.of(1)], [5]);
await db.call("bank.transfer", ["ada", "bob"], [5n, "rent"], { signal: AbortSignal.timeout(1000) });
(await db.call("bank.credit", "ada")) satisfies number | bigint;
await db.call("bank.credit", ["ada"], [], { consistency: "stale" });
await db.call("bank.report", "ada", [{ year: 2026 }, null, [true]]);
await db.call("bank.undeclared", "ada");
await db.call("bank.undeclared", ["a", "b", "c"], [1, "two"]);
db.liveCall("bank.credit", "ada") satisfies LiveQuery<number | bigint>;
// @ts-expect-error: there is no such procedure.
await db.call("bank.steal", "ada");
// @ts-expect-error: a key is missing.
await db.call("bank.transfer", "ada", [5]);
// @ts-expect-error: a key is too many.
await db.call("bank.credit", ["ada", "bob"]);
// @ts-expect-error: the amount is missing.
await db.call("bank.transfer", ["ada", "bob"]);
// @ts-expect-error: the amount is no number.
await db.call("bank.transfer", ["ada", "bob"], ["5"]);
// @ts-expect-error: an argument is too many.
await db.call("bank.credit", "ada", [1]);
// @ts-expect-error: the result is no text.
(await db.call("bank.credit", "ada")) satisfies string;
// @ts-expect-error: only a read-only procedure has a consistency.
await db.call("bank.transfer", ["ada", "bob"], [5], { consistency: "stale" });
// @ts-expect-error: only a read-only procedure can be live.
db.liveCall("bank.transfer", ["ada", "bob"], [5]);
// @ts-expect-error: the filter is missing.
db.liveCall("bank.report", "ada");

const [credit] = await db.callMany([
  { procedure: "bank.credit", keys: "ada", consistency: "stale" },
  { procedure: "bank.transfer", keys: ["ada", "bob"], args: [5] },
]);
credit satisfies PromiseSettledResult<number | bigint>;
const payments = await db.callMany(["bob", "eve"].map((to) => ({ procedure: "bank.transfer", keys: ["ada", to], args: [5] })));
payments satisfies PromiseSettledResult<Value>[];
// @ts-expect-error: the amount is missing.
await db.callMany([{ procedure: "bank.transfer", keys: ["ada", "bob"] }]);
// @ts-expect-error: a key is missing.
await db.callMany([{ procedure: "bank.transfer", keys: "ada", args: [5] }]);

const untyped = new Cirrus({ endpoints: ["http://127.0.0.1:7181"] });
(await untyped.call("any.name", ["a", "b"], [1, { nested: [null] }], { consistency: "lease" })) satisfies Value;
untyped.liveCall("any.name", "key") satisfies LiveQuery<Value>;
// @ts-expect-error: a call needs a key.
await untyped.call("any.name", []);
// @ts-expect-error: Lua has no dates.
await untyped.call("any.name", "key", [new Date()]);

const notes = db.database("ada", "notes");
(await notes.query<{ text: string }>("SELECT text FROM notes WHERE id = ?", [1n])) satisfies { text: string }[];
(await db.batch([Operation.put("a", "1"), Operation.increment("b")])) satisfies [number, bigint];
const outcome = await db.transact({ when: [Compare.absent("a")], then: [Operation.delete("b")], otherwise: [Operation.get("a")] });
if (outcome.succeeded) outcome.results satisfies [boolean];
else outcome.results satisfies [Entry | undefined];
// @ts-expect-error: a batch only writes.
await db.batch([Operation.get("a")]);
// @ts-expect-error: a transaction has no SQL.
await db.transact({ when: [], then: [Operation.sql(notes, "DELETE FROM notes")] });
// @ts-expect-error: a value is text or bytes.
await db.put("a", 1);

(await db.raw.send(Cluster.method.status, {})).clusterId satisfies string;
// @ts-expect-error: a scan is a stream.
await db.raw.send(KeyValue.method.scan, {});
