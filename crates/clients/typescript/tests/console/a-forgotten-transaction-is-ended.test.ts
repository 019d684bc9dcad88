import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { ActivityKind, KillActivityResponseSchema, TopResponseSchema } from "cirrus-db/v1/top";
import { launch, Visitor } from "../browser.js";
import { eventually } from "../eventually.js";
import { TestCluster } from "../nodes/cluster.js";
import { answer } from "./answer.js";

test("on the page Top", async (context) => {
  // By default, the node would itself end an idle transaction that others wait for.
  const directory = mkdtempSync(join(tmpdir(), "cirrus-top-"));
  context.after(() => rmSync(directory, { recursive: true }));
  const config = join(directory, "cirrus.toml");
  writeFileSync(config, "[sql]\ntransaction_idle_ms = 300000\n");

  const cluster = await TestCluster.start(1, {}, `--config=${config}`);
  const db = cluster.client();
  const shop = db.database("ada", "shop");
  await shop.execute("CREATE TABLE orders (item TEXT)");
  await cluster.upload("bakery", "function price() return 7 end");
  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);
  const { page } = visitor;
  const row = (table: string, hasText: string) =>
    page.getByRole("group", { name: table, exact: true }).getByRole("row").filter({ hasText }).first();
  const askToEnd = () => row("Running now", "SQL transaction").getByRole("button", { name: "End" }).click();
  await visitor.go("top");

  await context.test("the hottest user, key, procedure and statement are shown without values", async () => {
    const expected = { users: "ada", keys: "{ada}.hot", procedures: "bakery.price", statements: "orders" };
    for (const [list, text] of Object.entries(expected)) {
      await eventually(`the hottest ${list} include ${text}`, async () => {
        await db.put("{ada}.hot", "secret");
        await db.call("bakery.price", "ada", ["secret"]);
        await shop.query("SELECT * FROM orders WHERE item = 'secret'");
        return row(`Hottest ${list}`, text).isVisible();
      });
    }
    assert.doesNotMatch(await page.locator("main").innerText(), /secret/);
  });

  await context.test("a lock's holder is ended only after a confirmation, and its waiter goes on", async () => {
    const forgotten = shop.connect();
    await forgotten.execute("BEGIN");
    await forgotten.execute("INSERT INTO orders VALUES ('lost')");
    await askToEnd();
    await visitor.confirm("Cancel");
    await forgotten.execute("INSERT INTO orders VALUES ('also lost')");

    const endHolder = async () => {
      await row("Waiting for a lock", "SQL transaction").waitFor();
      await askToEnd();
      await visitor.confirm("End it");
      await visitor.sees("Ended the SQL transaction of ada");
    };
    await Promise.all([shop.execute("INSERT INTO orders VALUES ('kept')"), endHolder()]);
    await assert.rejects(forgotten.execute("COMMIT"));
    assert.deepEqual(await shop.query("SELECT item FROM orders"), [{ item: "kept" }]);
  });

  await context.test("an incomplete answer says so, and a question keeps its subject when the rows change", async () => {
    const user = Buffer.from("workspace-".repeat(8));
    const sql = `SELECT ${"orders.item, ".repeat(12)}count(*) FROM orders WHERE item = ?`;
    const times = { runs: 1200n, totalUs: 1_800_000n, longestUs: 42_000n };
    const holder = { id: "1-1-17", kind: ActivityKind.SQL_TRANSACTION, user, dbname: "shop", description: sql, waiters: 12n };
    const top = {
      windowMs: 2000,
      users: [{ name: user, reads: 250_000n }],
      keys: [{ name: Buffer.from(`{${user}}.<img src=x>`), writes: 9000n }],
      procedures: [{ procedure: "invoicing.recalculate_totals", ...times }],
      statements: [{ sql, dbname: "shop", slowestUser: user, fullScans: 1200n, rowsScanned: 12_000_000n, ...times }],
      lines: [{ procedure: "invoicing.recalculate_totals", location: "invoicing:31", totalUs: 900_000n }],
      activities: [holder],
      lockWaits: [{ id: "1-1-18", user, account: "backend", description: "Execute", holderIds: [holder.id] }],
      lockWaitCount: 12n,
      nodes: [
        { nodeId: 1n, requests: 259_000n, syncLatencyUs: 800n, longestSyncUs: 1_500_000n },
        { nodeId: 2n, diskFailed: true },
      ],
      gaps: ["node 3 does not answer"],
    };
    await page.route("**/cirrus.v1.Cluster/Top", (route) => route.fulfill(answer(TopResponseSchema, top)));
    await page.route("**/cirrus.v1.Cluster/KillActivity", (route) => route.fulfill(answer(KillActivityResponseSchema, { killed: false })));
    await visitor.sees("incomplete: node 3 does not answer");
    await visitor.sees("Node 2 cannot write its log");
    await visitor.sees("The first 1 of 12");
    await row("Hottest users", "125,000").waitFor();
    await row("Hottest keys", "<img src=x>").waitFor();
    await row("Waiting for a lock", "SQL transaction").waitFor();
    await page.getByLabel("Pause").check();
    await visitor.inspect("top");
    await page.getByLabel("Pause").uncheck();

    await askToEnd();
    top.activities = [{ ...holder, id: "1-1-19" }];
    await visitor.sees("1-1-19");
    const [request] = await Promise.all([page.waitForRequest("**/KillActivity"), visitor.confirm("End it")]);
    assert.ok(request.postDataBuffer()!.includes(holder.id));
    await visitor.sees("had already ended");
  });

  assert.deepEqual(visitor.problems, []);
});
