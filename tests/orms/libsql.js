// The argument is a database's URL.
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const db = createClient({ url: process.argv[2] });
await db.migrate(["CREATE TABLE authors (id INTEGER PRIMARY KEY, name TEXT UNIQUE)", "CREATE TABLE posts (author REFERENCES authors)"]);
const insert = (name) => ({ sql: "INSERT INTO authors (name) VALUES (:name)", args: { name } });
assert.equal((await db.execute(insert("Ada"))).lastInsertRowid, 1n);

for (const end of ["commit", "rollback"]) {
  const tx = await db.transaction("write");
  await tx.execute(insert(end));
  await tx[end]();
}
await assert.rejects(db.batch([insert("Bob"), "INSERT INTO posts VALUES (99)"]), { code: "SQLITE_CONSTRAINT", message: /FOREIGN KEY/ });
await assert.rejects(db.batch([insert("Bob")], "read"), { code: "SQLITE_READONLY" });

const broken = await db.transaction("write");
await assert.rejects(broken.execute("INSERT OR ROLLBACK INTO authors (name) VALUES ('Ada')"));
await assert.rejects(broken.execute(insert("Bob")), { code: "TRANSACTION_CLOSED" });
broken.close();

const { rows } = await db.execute("SELECT group_concat(name), ?, ?, -1e999, NULL FROM authors", [0.1, new Uint8Array([255])]);
assert.deepEqual(Array.from(rows[0]), ["Ada,commit", 0.1, new Uint8Array([255]).buffer, -Infinity, null]);
