// `shop.ts` is what `cirrus proc types --typescript shop.lua` writes.
import { Cirrus } from "cirrus-db";
import type { Procedures } from "./shop.js";

const db = new Cirrus<Procedures>({ endpoints: ["http://127.0.0.1:7181"] });

await db.call("shop.reserve", ["boots", "ada"], [2]);
await db.call("shop.reserve", ["boots", "ada"], [2n, "a present"]);
db.liveCall("shop.stock", "boots", [{ size: 42 }, "more", 1]);

// @ts-expect-error: the number is no text.
await db.call("shop.reserve", ["boots", "ada"], ["two"]);
// @ts-expect-error: a key is missing.
await db.call("shop.reserve", ["boots"], [2]);
// @ts-expect-error: only messages can call it.
await db.call("shop.receive", "boots");
// @ts-expect-error: it writes.
db.liveCall("shop.reserve", ["boots", "ada"], [2]);
// @ts-expect-error: only declared functions can be called
await db.call("shop.undeclared", "boots");

const rows = await db.call("shop.stock", "boots", [{}]);
rows.map((row) => row.size.toFixed());
// @ts-expect-error: the note may be missing
rows.map((row) => row.note.length);
