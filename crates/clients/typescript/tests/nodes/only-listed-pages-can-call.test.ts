import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { isDeepStrictEqual } from "node:util";
import type { CirrusError } from "cirrus-db";
import { build } from "esbuild";
import type { Page } from "playwright-core";
import { launch } from "../browser.js";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { TestCluster } from "./cluster.js";
import type {} from "./page.js";

async function serve(script: string): Promise<string> {
  const server = createServer((request, response) => {
    const isScript = request.url === "/page.js";
    response.writeHead(200, { "content-type": `${isScript ? "text/javascript" : "text/html"}; charset=utf-8`, connection: "close" });
    response.end(isScript ? script : '<!doctype html><script type="module" src="/page.js"></script>');
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

async function shows(page: Page, expected: string[]): Promise<void> {
  await eventually(`the page shows ${expected}`, async () => isDeepStrictEqual(await page.locator("p").allInnerTexts(), expected));
}

test("in Chromium", async (context) => {
  const entryPoints = [fileURLToPath(new URL("page.js", import.meta.url))];
  const script = (await build({ entryPoints, bundle: true, format: "esm", write: false })).outputFiles[0]!.text;
  const [listed, other] = [await serve(script), await serve(script)];
  const cluster = await TestCluster.start(1, { CIRRUS_HTTP_ORIGINS: listed });
  const db = cluster.client();
  const browser = await launch(context);
  const uncaught: Error[] = [];
  const open = async (origin: string) => {
    const page = await browser.newPage();
    page.on("pageerror", (error) => uncaught.push(error));
    await page.goto(`${origin}/?endpoint=${cluster.endpoints[0]}&patience=${PATIENCE_MS}`, { timeout: PATIENCE_MS });
    return page;
  };
  // More than the six connections that a browser allows.
  const users = Array.from({ length: 10 }, (_, index) => `user${index}`);
  for (const user of users) await db.database(user, "notes").execute(`CREATE TABLE notes AS SELECT '${user}' AS text`);
  const page = await open(listed);

  await context.test("a page on a listed origin writes, and sees that in live queries on one stream", async () => {
    await page.evaluate((shown) => window.application.show(shown), users);
    await shows(page, users);
    await page.evaluate(() => window.application.db.database("user0", "notes").execute("INSERT INTO notes VALUES ('new')"));
    await shows(page, ["user0+new", ...users.slice(1)]);
    assert.equal((await page.evaluate((shown) => window.application.show(shown), users))[0], "user0+new");
    // Usually 1, but a node on a busy machine may make the client open its stream again.
    assert.ok((await page.evaluate(() => window.application.streams())) < users.length);
  });

  await context.test("the hook never shows another query's result, and shows an error until it has passed", async () => {
    assert.deepEqual(await page.evaluate(() => window.application.show(["newcomer", undefined])), ["loading", "nobody"]);
    await shows(page, ["DATABASE_NOT_FOUND", "nobody"]);
    await db.database("newcomer", "notes").execute("CREATE TABLE notes AS SELECT 'welcome' AS text");
    await shows(page, ["welcome", "nobody"]);
  });

  await context.test("a page can read the details of an error", async () => {
    const reason = await page.evaluate((endpoints) => {
      const write = new window.application.Cirrus({ endpoints, timeoutMs: Infinity }).put("", "value");
      return write.catch((error: CirrusError) => error.reason);
    }, cluster.endpoints);
    assert.equal(reason, "KEY_EMPTY");
  });

  await context.test("a page on another origin is refused", async () => {
    const stranger = await open(other);
    const refusal = stranger.waitForEvent("console", { predicate: (line) => line.text().includes("CORS"), timeout: PATIENCE_MS });
    let isRefused = false;
    const attempts = eventually("the browser reports the refusal", async () => {
      const write = () => window.application.db.put("stranger", "value", { timeoutMs: 300 }).catch((error: Error) => error.name);
      assert.equal(await stranger.evaluate(write), "CirrusError");
      return isRefused;
    });
    await Promise.all([attempts, refusal.then(() => (isRefused = true))]);
    assert.equal(await db.get("stranger"), undefined);
  });

  assert.deepEqual(uncaught, []);
});
