// The arguments are a database's URL, and `migrate` unless the folder `drizzle` is its schema.
import assert from "node:assert/strict";
import { eq, TransactionRollbackError } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { migrate } from "drizzle-orm/libsql/migrator";
import { articles, authors } from "./tables.js";

const db = drizzle({ connection: { url: process.argv[2] } });
if (process.argv[3] === "migrate") await migrate(db, { migrationsFolder: "drizzle" });

await db.transaction(async (tx) => {
  const [{ id }] = await tx.insert(authors).values({ name: "Ada" }).returning();
  await tx.transaction((nested) => nested.insert(articles).values({ title: "Notes", author: id }));
});
const undone = db.transaction(async (tx) => {
  await tx.delete(authors);
  assert.equal(await tx.$count(articles), 0);
  tx.rollback();
});
await assert.rejects(undone, TransactionRollbackError);
await assert.rejects(db.insert(articles).values({ title: "Lost", author: 99 }), ({ cause }) => /FOREIGN KEY/.test(cause.message));

const rows = await db.select({ name: authors.name, title: articles.title }).from(articles).leftJoin(authors, eq(authors.id, articles.author));
assert.deepEqual(rows, [{ name: "Ada", title: "Notes" }]);
