import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import { PACKAGE } from "../repository.js";
import { run } from "../run.js";
import { TestCluster } from "./cluster.js";

const ORMS = join(PACKAGE, "../../../tests/orms");

test("migrations, queries, commits, rollbacks and foreign keys", async (context) => {
  const cluster = await TestCluster.start(1);
  const program = (file: string, database: string, ...more: string[]) =>
    run(ORMS, process.execPath, file, `${cluster.endpoints[0]}/v1/libsql/${database}/`, ...more);

  await context.test("@libsql/client", async () => void (await program("libsql.js", "ada/plain")));

  await context.test("Drizzle, with its own migrator and with its folder as a schema", async () => {
    await program("drizzle.js", "ada/drizzle", "migrate");
    await cluster.command("sql", "schema", "set", "drizzle", join(ORMS, "drizzle"), "--rollout");
    await program("drizzle.js", "bob/drizzle");
  });

  await context.test("Prisma", async () => {
    // Generating a client does not need the engine, which Prisma would download.
    Object.assign(process.env, { PRISMA_SCHEMA_ENGINE_BINARY: "/bin/false", CHECKPOINT_DISABLE: "1" });
    await run(ORMS, join(ORMS, "node_modules/.bin/prisma"), "generate");
    await cluster.command("sql", "schema", "set", "prisma", join(ORMS, "prisma/migrations"));
    await program("prisma.js", "ada/prisma");
  });

  await context.test("our own client", async () => {
    const notes = cluster.client().database("ada", "notes");
    await notes.connect().execute("CREATE TABLE t (n UNIQUE)");
    await notes.begin((tx) => Promise.all([1, 2].map((n) => tx.execute("INSERT INTO t VALUES (?)", [n]))));
    await assert.rejects(notes.begin((tx) => tx.execute("DELETE FROM t").then(() => assert.fail("undo"))), /undo/);
    const goesOn = notes.begin((tx) => tx.execute("INSERT OR ROLLBACK INTO t VALUES (1)").catch(() => tx.execute("DELETE FROM t")));
    await assert.rejects(goesOn, { reason: "TRANSACTION_ABORTED" });
    assert.deepEqual(await notes.query("SELECT n FROM t"), [{ n: 1 }, { n: 2 }]);
  });
  await cluster.stop();
});
