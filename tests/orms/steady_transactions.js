// Runs short transactions with Drizzle until standard input ends, and prints a line for each. It never retries: any error ends it.
//
// The argument is the URL of a database whose table `counters` has the rows 1 and 2. Each transaction adds 1 to both.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { eq, sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { integer, sqliteTable } from "drizzle-orm/sqlite-core";

// A transaction is open nearly all the time, so that every change of leader meets one.
const THINKING_MS = 150;

const counters = sqliteTable("counters", { id: integer().primaryKey(), value: integer().notNull() });
const db = drizzle({ connection: { url: process.argv[2] } });

let goesOn = true;
process.stdin.on("end", () => (goesOn = false)).resume();

async function increment(transaction, id) {
  const update = transaction.update(counters).set({ value: sql`${counters.value} + 1` });
  const [row] = await update.where(eq(counters.id, id)).returning();
  return row.value;
}

for (let expected = 1; goesOn; expected++) {
  const began = performance.now();
  try {
    await db.transaction(async (transaction) => {
      assert.equal(await increment(transaction, 1), expected);
      await sleep(THINKING_MS);
      assert.equal(await increment(transaction, 2), expected);
    });
  } catch (cause) {
    throw new Error(`transaction ${expected} failed after ${Math.round(performance.now() - began)} ms`, { cause });
  }
  console.log(expected);
}
