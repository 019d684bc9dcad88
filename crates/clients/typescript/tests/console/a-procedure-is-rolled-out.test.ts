import assert from "node:assert/strict";
import { test } from "node:test";
import { Procedures } from "cirrus-db/v1/procedures";
import { launch, Visitor } from "../browser.js";
import { eventually } from "../eventually.js";
import { kill, TestCluster } from "../nodes/cluster.js";

// It refuses on purpose, since a canary that crashes would be rolled back before the visitor does so.
const SECOND = `function add(key, amount) if amount >= 5 then error("INVALID_ARGUMENT", "too much") end return kv.incr(key, 2 * amount) end`;

test("on three nodes", async (context) => {
  const cluster = await TestCluster.start(3);
  const db = cluster.client();
  const browser = await launch(context);
  const visitor = await Visitor.open(browser, cluster.endpoints[0]!);

  await context.test("a procedure is edited, linted, tested, tried, made a canary, and rolled back", async () => {
    await visitor.go("procedures/counter");
    await visitor.click("Save and activate");
    await visitor.sees("Version 1 is active");
    await visitor.type("Source", SECOND.replace("kv.incr", "kv.inc"));
    await visitor.sees(/Line 1: .*incr/);
    assert.equal(await visitor.page.getByRole("listbox").count(), 0, "the last word, `end`, needs no completion");
    await visitor.type("Source", "kv.in");
    await visitor.page.getByRole("option", { name: "kv.incr" }).click();
    await visitor.type("Source", SECOND);
    await visitor.go("procedures/counter/tests");
    await visitor.click("Run the tests");
    await visitor.sees(/actual: +44/);
    await visitor.inspect("tests");
    await visitor.go("procedures/counter");
    await visitor.click("Save as a new version");
    await visitor.sees("Version 2 is saved, but runs no calls");
    await visitor.fill({ Key: "ada", Arguments: "3" });
    await visitor.click("Try it");
    await visitor.sees("Version 2 returns 6");
    await visitor.page.getByRole("group", { name: "Trace" }).getByText("kv.incr").waitFor();
    await visitor.inspect("source");
    assert.equal(await db.get("ada"), undefined);

    await visitor.go("procedures/counter/versions");
    await visitor.click("Canary");
    await visitor.fill({ "Percent of the users": "50" });
    await visitor.confirm("Start the canary");
    const failures = async () => {
      const calls = await Promise.allSettled(Array.from({ length: 40 }, (_, user) => db.call("counter.add", `user${user}`, [9])));
      return calls.filter(({ status }) => status === "rejected").length;
    };
    assert.ok((await failures()) > 0);
    await visitor.page.getByRole("group", { name: "Canary: version 2" }).getByText("100 % errors").waitFor();
    await visitor.page
      .getByRole("group", { name: "Active: version 1" })
      .getByText(/^0 % errors/)
      .waitFor();
    await visitor.inspect("versions");
    await visitor.click("Roll back");
    await visitor.confirm("Return to version 1");
    assert.equal(await failures(), 0);
  });

  await context.test("a rollback names the version to which it returns, also after a canary was given up", async () => {
    for (const version of [1, 2, 3]) await cluster.upload("shop", `function version() return ${version} end`);
    await db.raw.send(Procedures.method.activateLibrary, { name: "shop", version: 1n, canaryPercent: 10 });
    await db.raw.send(Procedures.method.activateLibrary, { name: "shop", version: 3n });
    await visitor.go("procedures/shop/versions");
    await visitor.click("Roll back");
    const promise = await visitor.page.getByRole("button", { name: "Return to version" }).innerText();
    await visitor.confirm(promise);
    assert.equal(promise, `Return to version ${await db.call("shop.version", "ada")}`);
  });

  await context.test("a test finds the cluster's libraries, and one that fills memory or never ends is stopped", async () => {
    const run = (...bodies: string[]) => {
      const tests = bodies.map((body, number) => `function test${number}() ${body} end`).join("\n");
      const request = { name: "draft", source: Buffer.from("function run() end"), tests: Buffer.from(tests) };
      return db.raw.send(Procedures.method.testLibrary, request);
    };
    assert.match((await run("for n = 1, 1e9 do kv.put(n, string.rep('x', 1e6)) end")).problem, /more than 256 MiB/);
    assert.match((await run(...Array(3).fill("while true do end"))).problem, /took more than/);
    const { results } = await run("expect.equal(call('counter@2.add', 'k', 1), 2) expect.error('LIBRARY_NOT_FOUND', call, 'no.f', 'k')");
    assert.deepEqual(
      results.map(({ passed, message }) => [passed, message]),
      [[true, ""]],
    );
  });

  await context.test("a killed leader shows on the map, also on its own page", async (subtest) => {
    const leader = await cluster.leader();
    const card = ({ page }: Visitor) => page.getByRole("article", { name: `Node ${cluster.nodes.indexOf(leader) + 1}` });
    const [own, other] = [
      await Visitor.open(browser, leader.endpoint),
      await Visitor.open(
        browser,
        cluster.endpoints.find((one) => one !== leader.endpoint)!,
      ),
    ];
    for (const one of [own, other]) await card(one).getByText("Up", { exact: true }).waitFor();
    const killedAtMs = performance.now();
    await kill(leader);
    for (const one of [other, own]) {
      await eventually("the map shows it", () => card(one).getByText("Unreachable").isVisible());
      // The time depends on the machine, so it is only reported.
      subtest.diagnostic(`shown after ${Math.round(performance.now() - killedAtMs)} ms`);
    }
    await other.page.getByTitle("Shard 1: leader").waitFor();
    await own.sees("Open this page on node");
    await other.inspect("node-down");
    await own.inspect("own-node-down");
    assert.deepEqual([...own.problems, ...other.problems], []);
  });

  assert.deepEqual(visitor.problems, []);
});
