import assert from "node:assert/strict";
import { test } from "node:test";
import { StatusResponseSchema } from "cirrus-db/v1/cluster";
import { Projects, ReleaseOutcome } from "cirrus-db/v1/projects";
import { launch, Visitor } from "../browser.js";
import { eventually } from "../eventually.js";
import { TestCluster } from "../nodes/cluster.js";
import { answer } from "./answer.js";

test("the console agrees with the command line", async (context) => {
  const cluster = await TestCluster.start(1);
  const db = cluster.client();
  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);
  const { page } = visitor;
  const shownUsers = () => page.locator(".chip").allInnerTexts();

  await context.test("the users are those of `cirrus list-users`, page by page, and no index key is among them", async () => {
    // These fill the node's first answer, which then has no user.
    for (let handle = 0; handle < 1100; handle++) await db.put(`@handle${handle}`, "");
    for (let user = 10; user < 70; user++) await db.put(`profile/{user${user}}`, "");
    await db.database("zoe", "notes").execute("CREATE TABLE notes (text)");
    const users = (await cluster.command("list-users")).trim().split("\n");
    assert.equal(users.length, 61);

    await visitor.go("users");
    await visitor.sees("Page 1");
    assert.deepEqual(await shownUsers(), users.slice(0, 50));
    await visitor.inspect("users");
    await visitor.click("Next");
    await visitor.sees("Page 2");
    assert.deepEqual(await shownUsers(), users.slice(50));
  });

  await context.test("a search finds the users whose names begin with its text", async () => {
    await visitor.fill({ User: "user2" });
    await eventually("user20 is the first", async () => (await shownUsers())[0] === "user20");
    assert.equal((await shownUsers()).length, 10);
    await visitor.fill({ User: "@handle" });
    await visitor.sees("No user was found");
  });

  await context.test("each release has its state, also beside a canary, and after that has failed", async () => {
    const deploy = async (body: string, canaryPercent = 0) => {
      const libraries = [{ name: "cart", source: Buffer.from(`function total() ${body} end`) }];
      const { report } = await db.raw.send(Projects.method.deploy, { project: { name: "shop", libraries }, canaryPercent });
      assert.equal(report?.outcome, ReleaseOutcome.APPLIED);
    };
    const states = () => page.getByRole("group", { name: "Releases", exact: true }).locator(".badge").allInnerTexts();
    await deploy("return 1");
    await deploy("return 2");
    await deploy(`error("broken")`, 50);
    await visitor.go("procedures");
    await visitor.sees("canary, 50 %");
    assert.deepEqual(await states(), ["canary, 50 %", "current for the others", "replaced"]);

    await eventually("the cluster has rolled the canary back", async () => {
      await Promise.allSettled(Array.from({ length: 40 }, (_, user) => db.call("cart.total", `user${user}`)));
      return (await cluster.command("releases", "shop")).includes("failed, rolled back");
    });
    await visitor.sees("failed, rolled back");
    assert.deepEqual(await states(), ["failed, rolled back", "current", "replaced"]);
  });

  await context.test("each health condition has its severity, name and message", async () => {
    const findings = [
      { severity: "critical", condition: "no_leader", message: "shard 1 has no leader" },
      { severity: "warning", condition: "disk_filling", message: "the disk of node 3 is over 80 % full" },
    ];
    const conditions = () => page.locator(".notice li").allInnerTexts();
    const status = { version: "0.4.0", findings, warnings: findings.map(({ message }) => message) };
    await page.route("**/cirrus.v1.Cluster/Status", (route) => route.fulfill(answer(StatusResponseSchema, status)));
    await visitor.go("cluster");
    await visitor.sees(/^Critical$/);
    assert.deepEqual(await conditions(), [
      "Critical no_leader: Shard 1 has no leader",
      "Warning disk_filling: The disk of node 3 is over 80 % full",
    ]);
    await visitor.inspect("conditions");

    findings.shift();
    await visitor.sees("1 warning");
    status.findings = [];
    status.warnings = [];
    await visitor.sees("Healthy");
    assert.deepEqual(await conditions(), []);
  });

  assert.deepEqual(visitor.problems, []);
  await cluster.stop();
});
