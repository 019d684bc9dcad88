import assert from "node:assert/strict";
import { test } from "node:test";
import { Procedures } from "cirrus-db/v1/procedures";
import { Projects, ReleaseOutcome } from "cirrus-db/v1/projects";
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

  await context.test("a procedure is edited, linted, tested, made a canary, tried, and rolled back", async () => {
    await visitor.go("procedures/counter");
    await visitor.click("Upload");
    await visitor.confirm("Upload it");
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
    await visitor.click("Upload");
    await visitor.fill({ "Percent of the users": "50" });
    await visitor.confirm("Upload it");
    await visitor.sees("Version 2 is a canary for 50 %");
    await visitor.fill({ Key: "ada", Arguments: "3" });
    await visitor.click("Try it");
    await visitor.sees("Version 2 returns 6");
    await visitor.page.getByRole("group", { name: "Trace" }).getByText("kv.incr").waitFor();
    await visitor.inspect("source");
    assert.equal(await db.get("ada"), undefined);

    await visitor.go("procedures/counter/releases");
    await visitor.sees("canary, 50 %");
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
    await visitor.confirm("Return to release 1");
    assert.equal(await failures(), 0);
  });

  await context.test("after a rollback, the editor opens the version that runs", async () => {
    await visitor.go("procedures/counter");
    await visitor.page.getByRole("heading", { name: "Version 1", exact: true }).waitFor();
    const source = await visitor.page.getByRole("textbox", { name: "Source", exact: true }).innerText();
    assert.doesNotMatch(source, /too much/);
  });

  const deploy = async (edition: number, names: string[], canaryPercent = 0) => {
    const libraries = names.map((name) => ({ name, source: Buffer.from(`function edition() return ${edition} end`) }));
    const { report } = await db.raw.send(Projects.method.deploy, { project: { name: "shop", libraries }, canaryPercent });
    assert.equal(report?.outcome, ReleaseOutcome.APPLIED);
  };

  await context.test("a deployed library cannot be uploaded, and its project's canary is promoted as a whole", async () => {
    await deploy(1, ["cart", "stock"]);
    await deploy(2, ["cart", "stock"], 1);
    await visitor.go("procedures/cart");
    await visitor.sees("This library belongs to the project shop");
    await visitor.type("Source", "function edition() return 9 end");
    await visitor.sees("Not uploaded");
    assert.equal(await visitor.page.getByRole("button", { name: "Upload" }).count(), 0);

    await visitor.go("procedures/cart/releases");
    await visitor.click("Promote");
    await visitor.confirm("Promote it");
    assert.equal(String(await db.call("stock.edition", "ada")), "2");
  });

  await context.test("a rollback is refused if a colleague has deployed meanwhile", async () => {
    await visitor.click("Roll back");
    await deploy(3, ["cart"]);
    await visitor.click("Return to release 1");
    await visitor.sees(/Nothing was changed.*the current release of shop is 3, not 2/);
    await visitor.confirm("Cancel");
    assert.equal(String(await db.call("cart.edition", "ada")), "3");
  });

  await context.test("a removed library is not listed", async () => {
    await visitor.go("procedures");
    const libraries = visitor.page.getByRole("group", { name: "Libraries", exact: true });
    await libraries.getByRole("link", { name: "cart" }).waitFor();
    assert.equal(await libraries.getByRole("link", { name: "stock" }).count(), 0);
  });

  await context.test("a test finds the cluster's libraries, and one that fills memory or never ends is stopped", async () => {
    const run = (...bodies: string[]) => {
      const tests = bodies.map((body, number) => `function test${number}() ${body} end`).join("\n");
      const request = { name: "draft", source: Buffer.from("function run() end"), tests: Buffer.from(tests) };
      return db.raw.send(Procedures.method.testLibrary, request);
    };
    assert.match((await run("for n = 1, 1e9 do kv.put(n, string.rep('x', 1e6)) end")).problem, /more than 256 MiB/);
    assert.match((await run(...Array(3).fill("while true do end"))).problem, /timed out after/);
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
