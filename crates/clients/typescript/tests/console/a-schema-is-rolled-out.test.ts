import assert from "node:assert/strict";
import { test } from "node:test";
import { launch, Visitor } from "../browser.js";
import { TestCluster } from "../nodes/cluster.js";

test("a schema's version is tried, paused, stopped by a failure, and completed", async (context) => {
  const cluster = await TestCluster.start(1);
  const db = cluster.client();
  await cluster.command("sql", "schema", "set", "shop", "CREATE TABLE items (name)");
  for (let user = 100; user < 200; user++) await db.database(`user${user}`, "shop").execute("INSERT INTO items VALUES ('tea')");
  const last = db.database("user199", "shop");
  await last.execute("INSERT INTO items VALUES ('tea')");
  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);

  await visitor.go("schemas");
  await visitor.sees("shop");
  await visitor.inspect("schemas");
  await visitor.go("schemas/shop");
  await visitor.type("DDL", "CREATE TABLE items (name); CREATE UNIQUE INDEX by_name ON items (name)");
  await visitor.click("Dry run");
  await visitor.sees(/100 of 100 databases tried, 1 failed/);
  await visitor.inspect("schema-dry-run");
  await visitor.click("Roll out");
  await visitor.fill({ "Percent of the users": "100", "Databases per second": "1" });
  await visitor.confirm("Start the rollout");
  await visitor.click("Pause");
  await visitor.click("Resume");
  await visitor.fill({ "Databases per second": "1000" });
  await visitor.confirm("Go on");
  await visitor.sees("Failed upgrades: 1");
  await visitor.inspect("schema-stopped");

  await last.execute("DELETE FROM items WHERE rowid = 2");
  await visitor.click("Resume");
  await visitor.confirm("Go on");
  await visitor.sees(/100 upgraded, 0 failed/);
  await assert.rejects(last.execute("INSERT INTO items VALUES ('tea')"), { reason: "SQL_CONSTRAINT" });
  assert.deepEqual(visitor.problems, []);
  await cluster.stop();
});
