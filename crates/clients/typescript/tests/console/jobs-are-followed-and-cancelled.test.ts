import assert from "node:assert/strict";
import { test } from "node:test";
import { JobKind, JobState, ListJobsResponseSchema } from "cirrus-db/v1/cluster";
import { BackfillState, Procedures } from "cirrus-db/v1/procedures";
import { launch, Visitor } from "../browser.js";
import { TestCluster } from "../nodes/cluster.js";
import { answer } from "./answer.js";

const LIST_JOBS = "**/cirrus.v1.Cluster/ListJobs";

test("on the page for jobs", async (context) => {
  const cluster = await TestCluster.start(1);
  const db = cluster.client();
  await cluster.upload("profiles", `function touch(user) kv.put("{" .. user .. "}.seen", "1") end function crash() error("broken") end`);
  await cluster.command("sql", "schema", "set", "shop", "CREATE TABLE items (name)");
  // At one user a second, a job outlasts the test's patience.
  for (let user = 0; user < 300; user++) await db.database(`user${user}`, "shop").execute("INSERT INTO items VALUES ('tea')");
  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);
  const { page } = visitor;
  const row = (job: string) => page.getByRole("row").filter({ has: page.getByRole("cell", { name: job, exact: true }) });

  await visitor.go("jobs");
  await visitor.sees("No job is running");

  await context.test("a backfill shows its progress until it is cancelled", async () => {
    await db.raw.send(Procedures.method.startBackfill, { procedure: "profiles.touch", options: { usersPerSecond: 1 } });
    await row("backfill-1").getByText("running").waitFor();
    await visitor.sees(/profiles\.touch: [1-9]\d* users? changed, 0 unchanged, 0 failed/);
    await visitor.click("End", "backfill-1");
    await visitor.confirm("End it");
    await visitor.sees("No job is running");
    const { backfills } = await db.raw.send(Procedures.method.listBackfills, {});
    assert.equal(backfills[0]?.state, BackfillState.CANCELLED);
  });

  await context.test("a failed job stays listed, with its problem", async () => {
    await db.raw.send(Procedures.method.startBackfill, { procedure: "profiles.crash", options: { failuresMax: 0 } });
    await row("backfill-2").getByText("failed", { exact: true }).waitFor();
    await visitor.sees("Users have failed: see cirrus jobs follow backfill-2");
  });

  await context.test("a rollout is paused, and `cirrus jobs` then agrees with the page", async () => {
    await visitor.go("schemas/shop");
    await visitor.type("DDL", "CREATE TABLE items (name, price)");
    await visitor.click("Roll out");
    await visitor.fill({ "Percent of the users": "100", "Databases per second": "1" });
    await visitor.confirm("Start the rollout");
    await visitor.go("jobs");
    await visitor.click("Pause", "rollout-shop");
    await visitor.confirm("Pause it");
    await row("rollout-shop").getByText("paused", { exact: true }).waitFor();
    await visitor.inspect("jobs");

    const { jobs } = JSON.parse(await cluster.command("jobs", "--output=json")) as { jobs: { name: string; state: string }[] };
    assert.deepEqual(
      await page.locator("td:nth-child(-n + 2)").allInnerTexts(),
      jobs.flatMap(({ name, state }) => [name, state]),
    );
  });

  await context.test("a single backup can be ended, but not one that the archive needs", async () => {
    const backup = { state: JobState.RUNNING, progress: "to /copy: 1.0 MB of about 4.0 MB copied", done: 1n, total: 4n };
    const jobs = [
      { ...backup, name: "backup-3", kind: JobKind.ARCHIVE_BACKUP },
      { ...backup, name: "single-backup-3", kind: JobKind.SINGLE_BACKUP },
    ];
    await page.route(LIST_JOBS, (route) => route.fulfill(answer(ListJobsResponseSchema, { jobs })));
    await row("backup-3").getByText("To /copy: 1.0 MB of about 4.0 MB copied").waitFor();
    assert.deepEqual(await row("backup-3").getByRole("button").allInnerTexts(), []);
    assert.deepEqual(await row("single-backup-3").getByRole("button").allInnerTexts(), ["End"]);
  });

  await context.test("if one kind of job cannot be listed, the page says so, and shows the others", async () => {
    const jobs = [{ name: "backfill-9", kind: JobKind.BACKFILL, state: JobState.RUNNING }];
    const failures = [
      { reason: "PERMISSION_DENIED", message: "no concern of this notice" },
      { reason: "INTERNAL", message: "out of order" },
    ];
    await page.route(LIST_JOBS, (route) => route.fulfill(answer(ListJobsResponseSchema, { jobs, failures })));
    await visitor.sees("Some jobs may be missing");
    await visitor.sees("out of order");
    await row("backfill-9").waitFor();
  });

  assert.deepEqual(visitor.problems, []);
  await cluster.stop();
});
