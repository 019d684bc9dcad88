import assert from "node:assert/strict";
import { test } from "node:test";
import { Projects, ReleaseOutcome } from "cirrus-db/v1/projects";
import { launch, Visitor } from "../browser.js";
import { eventually } from "../eventually.js";
import { TestCluster } from "../nodes/cluster.js";

/** A project with one library of the same name. */
function project(name: string, price: number) {
  const source = `function price() return ${price} end function stock() return 7 end function crash() error("broken") end`;
  return { name, libraries: [{ name, source: Buffer.from(source) }] };
}

test("on the page for procedures", async (context) => {
  const cluster = await TestCluster.start(3);
  const db = cluster.client();
  // The calls run on the leader, so the page's node has to ask for their figures.
  const leader = await cluster.leader();
  const follower = cluster.nodes.find((node) => node !== leader)!;
  const visitor = await Visitor.open(await launch(context), follower.endpoint);

  const row = (table: string, hasText: string) =>
    visitor.page.getByRole("group", { name: table, exact: true }).getByRole("row").filter({ hasText }).first();
  const cells = async (table: string, text: string) => (await row(table, text).getByRole("cell").allInnerTexts()).join(" | ");
  const choose = (name: string) => visitor.page.getByLabel("Project", { exact: true }).selectOption(name);
  const deploy = async (name: string, price: number) => {
    const { report } = await db.raw.send(Projects.method.deploy, { project: project(name, price), author: "ada" });
    assert.equal(report?.outcome, ReleaseOutcome.APPLIED);
  };

  await visitor.go("procedures");
  await visitor.sees("No releases");

  await context.test("each function has its own rate, errors and latency", async () => {
    await deploy("bakery", 10);
    await eventually("both functions have figures", async () => {
      await db.call("bakery.price", "ada");
      await assert.rejects(db.call("bakery.crash", "ada"));
      const price = await cells("Calls by function", "bakery.price");
      const crash = await cells("Calls by function", "bakery.crash");
      return /^bakery\.price( \| [\d.,]+){2} \| 0 \| 0 %( \| [\d.,]+ [µm]?s){2}$/.test(price) && crash.includes("| 100 % |");
    });
    assert.equal(await row("Calls by function", "bakery.stock").count(), 0);
  });

  await context.test("releases show their changes, and which one is current after a rollback", async () => {
    await deploy("shop", 10);
    await deploy("shop", 20);
    await db.raw.send(Projects.method.rollback, { project: "shop", author: "bob" });

    await choose("shop");
    await row("Releases", "library shop: changed, version 1 → 2").getByText("by bob").waitFor();
    await row("Releases", "library shop: added, version 1").getByText("current").waitFor();
    await visitor.inspect("releases");
  });

  await context.test("a shadow's report tells equal from different functions, and shows the difference", async () => {
    await deploy("kiosk", 10);
    await choose("kiosk");
    await visitor.sees("No shadow");
    const shadow = { percent: 100, durationMs: 3_600_000n, wantedCalls: 1n };
    const { report } = await db.raw.send(Projects.method.deploy, { project: project("kiosk", 99), shadow });
    assert.equal(report?.outcome, ReleaseOutcome.SHADOWING);

    // Nodes learn of the shadow a little later, and may skip any call.
    await eventually("both functions were compared", async () => {
      assert.equal(String(await db.call("kiosk.price", "ada")), "10");
      await db.call("kiosk.stock", "ada");
      const price = await cells("Shadow report", "kiosk.price");
      const stock = await cells("Shadow report", "kiosk.stock");
      return /^kiosk\.price \| 0 \| [1-9]/.test(price) && /^kiosk\.stock \| [1-9][\d,]* \| 0 /.test(stock);
    });
    assert.match(await cells("Examples of differences", "kiosk.price"), /ada.* \| result \| .*10.* \| .*99/);
    await visitor.sees("Verdict so far: failed");
    await visitor.sees(/kiosk\.price behaves differently/);
    await visitor.sees("The shadow has seen no call of kiosk.crash succeed.");
    await visitor.inspect("shadow");

    await db.raw.send(Projects.method.stopShadow, { project: "kiosk", shadowId: report.shadowId });
    await visitor.sees(/^ended$/);
  });

  assert.deepEqual(visitor.problems, []);
});
