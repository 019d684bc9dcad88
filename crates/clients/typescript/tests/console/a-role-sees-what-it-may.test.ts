import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import { Cirrus } from "cirrus-db";
import { Access } from "cirrus-db/v1/access";
import { Backups } from "cirrus-db/v1/backups";
import { Cluster } from "cirrus-db/v1/cluster";
import { History } from "cirrus-db/v1/history";
import { Procedures } from "cirrus-db/v1/procedures";
import { Projects } from "cirrus-db/v1/projects";
import { launch, Visitor } from "../browser.js";
import { PATIENCE_MS } from "../eventually.js";
import { TestCluster } from "../nodes/cluster.js";

test("on a secure cluster", async (context) => {
  const cluster = await TestCluster.start(1, {}, "--auto-tls");
  const cirrus = (...args: string[]) => cluster.command(...args, `--credentials=${join(cluster.nodes[0]!.directory, "admin")}`);
  await cirrus("put", "{ada}.mail", "ada@example.org");
  await cirrus("sql", "exec", "ada/notes", "CREATE TABLE notes AS SELECT 'a first note' AS text");
  const browser = await launch(context);
  const [admin, reader] = [await Visitor.open(browser, cluster.endpoints[0]!), await Visitor.open(browser, cluster.endpoints[0]!)];

  await context.test("the console asks for a token or a password, and only over TLS", async () => {
    assert.match(admin.page.url(), /^https:/);
    await admin.fill({ Token: "wrong" });
    await admin.click("Sign in");
    await admin.sees("UNAUTHENTICATED");
    await admin.inspect("sign-in");
    await admin.fill({ Token: (await cirrus("token", "create")).trim() });
    await admin.click("Sign in");
    await admin.page.getByRole("link", { name: "Access" }).click();
    await admin.click("New role");
    await admin.fill({ Name: "reader", Rules: "allow read" });
    await admin.confirm("Save");
    await admin.click("New account");
    await admin.page.getByRole("textbox", { name: "Roles" }).fill("reader");
    await admin.fill({ Name: "rita", Password: "a long password" });
    await admin.confirm("Save");
    await admin.inspect("roles");
    await reader.click("Use a password instead");
    await reader.fill({ Account: "rita", Password: "a long password" });
    await reader.click("Sign in");
    await reader.sees("Nodes and shards");
    assert.doesNotMatch(await reader.page.evaluate(() => JSON.stringify([sessionStorage, localStorage])), /a long password/);
  });

  await context.test("a role's editor drops no rule that was added meanwhile", async () => {
    await admin.click("Edit", "allow read");
    await cirrus("role", "set", "reader", "allow read", "deny write user=root");
    await admin.click("Save");
    await admin.sees("Somebody has changed reader meanwhile");
    await admin.confirm("Cancel");
    await admin.sees("deny write user=root");
  });

  await context.test("a read-only role is offered no change", async () => {
    const pages = {
      "users/ada": "ada@example.org",
      "users/ada/timeline": "the permission backup",
      "users/ada/timers": "the permission upload",
      "users/ada/usage": "the permission cluster",
      top: "the permission cluster",
      jobs: "one of the permissions backup, cluster, upload and schema",
      "procedures/shop": "the permission upload",
      "access/roles": "the permission access",
      "users/ada/databases": "a first note",
    };
    for (const [path, text] of Object.entries(pages)) {
      await reader.go(path);
      await reader.sees(text);
      assert.deepEqual(await reader.page.getByRole("button", { name: /^(New|Edit|Delete|Drop|Save|Set|Restore)/ }).allInnerTexts(), []);
    }
    await reader.page.getByRole("cell", { name: "a first note" }).click();
    await reader.sees(/^Row 1$/);
    assert.deepEqual(await reader.page.getByRole("region", { name: "Details" }).getByRole("button").allInnerTexts(), ["Close"]);
    await reader.type("SQL", "DELETE FROM notes");
    await reader.click("Run");
    await reader.sees("SQL_READ_ONLY");
  });

  await context.test("and each request with which the console changes something is denied to its token", async () => {
    const token = (await reader.page.evaluate(() => sessionStorage.getItem("cirrus.token")))!;
    const fetch = async (url: string, { headers, body }: RequestInit) => {
      const answer = await reader.page.request.post(url, {
        headers: headers as Record<string, string>,
        data: Buffer.from(body as Uint8Array),
      });
      return new Response(new Uint8Array(await answer.body()), { headers: answer.headers() });
    };
    const db = new Cirrus({ endpoints: [new URL(reader.page.url()).origin], token, fetch, timeoutMs: PATIENCE_MS });
    const { uploadLibrary, testLibrary, changeTimers } = Procedures.method;
    const attempts = [
      () => db.put("{ada}.mail", "changed"),
      () => db.delete("{ada}.mail"),
      () => db.database("ada", "notes").execute("DELETE FROM notes"),
      () => db.database("ada", "notes").remove(),
      () => db.call("shop.run", "ada"),
      () => db.raw.send(uploadLibrary, {}),
      () => db.raw.send(Projects.method.promote, {}),
      () => db.raw.send(Projects.method.rollback, {}),
      () => db.raw.send(testLibrary, {}),
      () => db.raw.send(changeTimers, {}),
      () => db.raw.send(Procedures.method.changeBackfill, {}),
      () => db.raw.send(Procedures.method.cancelTimerJob, {}),
      () => db.raw.send(History.method.cancelUserRestore, {}),
      () => db.raw.send(Backups.method.cancelRestore, {}),
      () => db.raw.send(Backups.method.stopBackups, {}),
      () => db.raw.send(Cluster.method.pauseMoves, {}),
      () => db.raw.send(Access.method.changeAccess, { change: { case: "setRole", value: { name: "reader", rules: ["allow all"] } } }),
      () => db.raw.stream(History.method.restoreUsers, {}).next(),
    ];
    for (const attempt of attempts) await assert.rejects(attempt, { reason: "PERMISSION_DENIED" });
    assert.equal(await db.getText("{ada}.mail"), "ada@example.org");
  });

  await context.test("a role with some rights sees the jobs of those kinds, and is told what it lacks", async () => {
    await cirrus("role", "set", "reader", "allow read", "allow upload");
    await reader.go("jobs");
    await reader.page.reload();
    await reader.sees("you also need the permissions backup, cluster and schema");
    await reader.sees("No job is running");
  });

  await context.test("a denial is explained and audited, and a revoked account is signed out", async () => {
    await reader.go("access/explain");
    await reader.page.getByLabel("Wants to").selectOption("write a key");
    await reader.fill({ Key: "{ada}.mail" });
    await reader.click("Explain");
    await reader.sees("Denied for rita: no rule allows it");
    await reader.inspect("explain");
    await admin.go("access/audit");
    await admin.sees("no rule allows it");
    await admin.inspect("audit");
    await admin.go("access/roles");
    await admin.click("Revoke", "rita");
    await admin.confirm("Revoke them");
    await reader.sees("Sign in to Cirrus");
  });

  assert.deepEqual([...admin.problems, ...reader.problems], []);
});
