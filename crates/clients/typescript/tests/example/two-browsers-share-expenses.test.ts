import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { Cirrus } from "cirrus-db";
import { Cluster, StatusScope } from "cirrus-db/v1/cluster";
import { launch, Visitor } from "../browser.js";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { freeBasePort } from "../nodes/cluster.js";
import { PACKAGE } from "../repository.js";

const EXAMPLE = join(PACKAGE, "../../../docs/examples/expenses");
const GROUP = "group-trip";
const SLOT_OF_GROUP = 3702;

/** Receives webhooks. For an expense that is in `faults`, that function handles the first attempt. */
async function startReceiver(context: TestContext) {
  const attempts: { what: string; key: string; isAccepted: boolean }[] = [];
  const faults = new Map<string, (response: ServerResponse) => void>();
  const server = createServer((request, response) => {
    let body = "";
    request.on("data", (text) => (body += text));
    request.on("end", () => {
      const { what } = JSON.parse(body);
      const fault = faults.get(what);
      faults.delete(what);
      attempts.push({ what, key: String(request.headers["idempotency-key"]), isAccepted: !fault });
      if (fault) fault(response);
      else response.end();
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close().closeAllConnections());
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}/`, attempts, faults };
}

test("the tutorial shows whole files of the example", () => {
  const tutorial = readFileSync(join(EXAMPLE, "../../tutorials/tutorial.md"), "utf8");
  const snippets = [...tutorial.matchAll(/([^\n]*)\n\n```(?:lua|sql|toml|jsx?)\n(.*?)```/gs)];
  assert.notEqual(snippets.length, 0);
  for (const [, caption, code] of snippets) {
    const file = /\(\.\.\/examples\/expenses\/(\S+)\):$/.exec(caption!)?.[1] ?? assert.fail(`no file is named in: ${caption}`);
    assert.equal(code, readFileSync(join(EXAMPLE, file), "utf8"));
  }
});

test("in the example", async (context) => {
  const browser = await launch(context);
  const receiver = await startReceiver(context);
  const port = await freeBasePort([0, 1, 2, 3, 81, 82, 83]);
  const env = { ...process.env, PORT: String(port), CIRRUS_TIMEOUT_MS: "60000", WEBHOOK_URL: receiver.url };
  const example = spawn(join(EXAMPLE, "run"), { env, stdio: ["ignore", "pipe", "inherit"] });
  context.after(() => example.kill() && once(example, "exit"));
  let printed = "";
  example.stdout.on("data", (text) => (printed += text));
  await eventually("the example runs", () => (example.exitCode === null ? printed.includes("in two windows") : assert.fail(printed)));
  await eventually("the worker runs", () => printed.includes("The worker is process"));

  const signIn = async (name: string) => {
    const visitor = await Visitor.open(browser, `http://127.0.0.1:${port}/`);
    await visitor.fill({ "Your name, in small letters": name });
    const [answer] = await Promise.all([visitor.page.waitForResponse(/sign-in/), visitor.click("Sign in")]);
    return [visitor, new Cirrus({ ...(await answer.json()), timeoutMs: PATIENCE_MS })] as const;
  };
  const [ada, asAda] = await signIn("ada");
  await ada.fill({ "New member": "bob" });
  await ada.click("Invite");
  await ada.sees("Remove bob");
  const [bob, asBob] = await signIn("bob");
  await bob.sees("Nobody owes anything");

  /** Returns the milliseconds from each of ada's clicks until bob's page has the expense. They depend on the machine, and are only reported. */
  const share = async (...expenses: string[]) => {
    const delaysMs = [];
    for (const what of expenses) {
      await ada.page.locator("button:disabled").waitFor({ state: "detached" });
      await ada.fill({ What: what, Amount: "10" });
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
      shards.find(({ slots }) => slots.some(({ first, last }) => first <= SLOT_OF_GROUP && SLOT_OF_GROUP <= last))!.leaderNodeId || 1;
    process.kill(Number(new RegExp(`^${leader} +127\\S+ +\\S+ +(\\d+)`, "m").exec(printed)![1]), "SIGKILL");
    subtest.diagnostic(`after the kill: ${await share("Dinner", "Train", "Museum", "Cake", "Books")} ms`);
    await Promise.all([ada.sees("ada is owed €50.00"), bob.sees("bob owes €50.00")]);
  });

  await context.test("a member can send no SQL, act as the owner, or take webhooks", async () => {
    await assert.rejects(asBob.database(GROUP, "expenses").execute("DELETE FROM balances"), { reason: "PERMISSION_DENIED" });
    await assert.rejects(asBob.database("bob", "expenses").query("SELECT 1"), { reason: "PERMISSION_DENIED" });
    await assert.rejects(asBob.call("expenses.invite", GROUP, ["eve"]), /only the group.s owner/);
    await assert.rejects(asBob.call("webhooks.claim", "app-webhooks"), { reason: "PERMISSION_DENIED" });
  });

  await context.test("each expense's webhook arrives with one key, despite a killed worker, an error and a timeout", async () => {
    const worker = Number(/The worker is process (\d+)/.exec(printed)![1]);
    receiver.faults.set("Hotel", () => process.kill(worker, "SIGKILL"));
    await asAda.call("expenses.add", GROUP, ["Hotel", 1000]);
    await eventually("the worker is killed", () => receiver.faults.size === 0);
    receiver.faults.set("Ferry", (response) => response.writeHead(503).end());
    receiver.faults.set("Bikes", () => {});
    for (const what of ["Ferry", "Bikes"]) await asAda.call("expenses.add", GROUP, [what, 1000]);

    const { latest } = (await asAda.call("expenses.overview", GROUP)) as { latest: { what: string }[] };
    for (const expense of latest) {
      await eventually(`the webhook for ${expense.what} is accepted`, () =>
        receiver.attempts.some(({ what, isAccepted }) => what === expense.what && isAccepted),
      );
    }
    assert.equal(new Set(receiver.attempts.map(({ key }) => key)).size, latest.length);
    await eventually("the worker acknowledges", () => printed.includes("is delivered"));
  });

  await context.test("a timer reminds the one who owes", async () => {
    await bob.sees("Reminder: the others are waiting");
    await bob.inspect("example");
    await ada.inspect("example-owner");
    await ada.click("Got it back");
    await bob.sees("Nobody owes anything");
  });

  await context.test("a removed member loses the group at once", async () => {
    await ada.click("Remove bob");
    await bob.sees("You have been removed");
    await assert.rejects(asBob.call("expenses.overview", GROUP), /not a member/);
  });

  assert.deepEqual([...ada.problems, ...bob.problems], []);
});
