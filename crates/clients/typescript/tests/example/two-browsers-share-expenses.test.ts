import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { test } from "node:test";
import { Cirrus } from "cirrus-db";
import { Cluster, StatusScope } from "cirrus-db/v1/cluster";
import { launch, Visitor } from "../browser.js";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { freeBasePort } from "../nodes/cluster.js";
import { PACKAGE } from "../repository.js";

const SLOT_OF_BOB = 8955;

test("in the example", async (context) => {
  const browser = await launch(context);
  const port = await freeBasePort([0, 1, 2, 3, 81, 82, 83]);
  const env = { ...process.env, PORT: String(port), CIRRUS_TIMEOUT_MS: "60000" };
  const example = spawn(join(PACKAGE, "../../../docs/examples/expenses/run"), { env, stdio: ["ignore", "pipe", "inherit"] });
  context.after(() => example.kill() && once(example, "exit"));
  let printed = "";
  example.stdout.on("data", (text) => (printed += text));
  await eventually("the example runs", () => (example.exitCode === null ? printed.includes("in two windows") : assert.fail(printed)));

  const signIn = async (name: string) => {
    const visitor = await Visitor.open(browser, `http://127.0.0.1:${port}/`);
    await visitor.fill({ "Your name, in small letters": name });
    const [answer] = await Promise.all([visitor.page.waitForResponse(/sign-in/), visitor.click("Sign in")]);
    await visitor.sees("Nobody owes anything");
    return [visitor, new Cirrus({ ...(await answer.json()), timeoutMs: PATIENCE_MS })] as const;
  };
  const [[ada, asAda], [bob, asBob]] = [await signIn("ada"), await signIn("bob")];

  /** Returns the milliseconds from each of ada's clicks until bob's page has the expense. They depend on the machine, and are only reported. */
  const share = async (...expenses: string[]) => {
    const delaysMs = [];
    for (const what of expenses) {
      await ada.page.locator("button:disabled").waitFor({ state: "detached" });
      await ada.fill({ What: what, Amount: "10", With: "bob" });
      const seen = await bob.page.evaluateHandle((text) => {
        const seen = { atMs: 0 };
        new MutationObserver(() => document.body.textContent!.includes(text) && (seen.atMs ||= Date.now())).observe(document.body, {
          childList: true,
          subtree: true,
        });
        return seen;
      }, what);
      const clickedAtMs = await ada.page.evaluate(() => (document.querySelector("button")!.click(), Date.now()));
      await bob.sees(what);
      delaysMs.push((await seen.jsonValue()).atMs - clickedAtMs);
    }
    return delaysMs.join(", ");
  };

  await context.test("one's expense shows at the other, also after a leader is killed", async (subtest) => {
    subtest.diagnostic(`shown after ${await share("Lunch", "Taxi", "Tickets", "Coffee", "Flowers")} ms`);
    const { shards } = await asBob.raw.send(Cluster.method.status, { scope: StatusScope.CLUSTER });
    // If the shard has no leader just now, any node will do.
    const leader =
      shards.find(({ slots }) => slots.some(({ first, last }) => first <= SLOT_OF_BOB && SLOT_OF_BOB <= last))!.leaderNodeId || 1;
    process.kill(Number(new RegExp(`^${leader} +127\\S+ +\\S+ +(\\d+)`, "m").exec(printed)![1]), "SIGKILL");
    subtest.diagnostic(`after the kill: ${await share("Dinner", "Train", "Museum", "Cake", "Books")} ms`);
    await Promise.all([ada.sees("bob owes you €50.00"), bob.sees("You owe ada €50.00")]);
  });

  await context.test("neither can read the other's database, send SQL to its own, or act as the other", async () => {
    for (const [db, own, other] of [
      [asAda, "ada", "bob"],
      [asBob, "bob", "ada"],
    ] as const) {
      await assert.rejects(db.database(other, "expenses").query("SELECT * FROM entries"), { reason: "PERMISSION_DENIED" });
      await assert.rejects(db.database(own, "expenses").execute("DELETE FROM entries"), { reason: "PERMISSION_DENIED" });
      await assert.rejects(db.database(own, "expenses").query("SELECT 1"), { reason: "PERMISSION_DENIED" });
      await assert.rejects(db.call("expenses.settle", other, [own]), { reason: "PERMISSION_DENIED" });
    }
  });

  await context.test("a timer reminds the one who owes", async () => {
    await bob.sees("Reminder: ada is waiting");
    await bob.inspect("example");
    await ada.click("Got it back");
    await bob.sees("Nobody owes anything");
  });

  assert.deepEqual([...ada.problems, ...bob.problems], []);
});
