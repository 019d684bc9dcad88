import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import type { TestContext } from "node:test";
import axe from "axe-core";
import { type Browser, chromium, type Page } from "playwright-core";
import { PATIENCE_MS } from "./eventually.js";

export async function launch(context: TestContext): Promise<Browser> {
  const candidates = (process.env["PATH"] ?? "").split(delimiter).map((directory) => join(directory, "chromium"));
  const executablePath = candidates.find((candidate) => existsSync(candidate)) ?? assert.fail("chromium is not in PATH");
  const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
  context.after(() => browser.close());
  return browser;
}

/** A page with its own storage, and what a person does there. */
export class Visitor {
  /** Uncaught errors, and violations of the content security policy. */
  readonly problems: string[] = [];

  private constructor(readonly page: Page) {
    page.setDefaultTimeout(PATIENCE_MS);
    page.on("pageerror", (error) => this.problems.push(String(error.stack)));
    page.on("console", (line) => /Content.Security.Policy|Trusted/i.test(line.text()) && this.problems.push(line.text()));
  }

  static async open(browser: Browser, url: string): Promise<Visitor> {
    const visitor = new Visitor(await browser.newPage({ viewport: { width: 1360, height: 850 }, ignoreHTTPSErrors: true }));
    await visitor.page.goto(url);
    return visitor;
  }

  /** Opens a page of the console, and waits until it has loaded. */
  async go(path: string): Promise<void> {
    await this.page.goto(new URL(`#/${path}`, this.page.url()).href);
    await this.page.waitForFunction(() => new Promise((resolve) => requestAnimationFrame(() => resolve(true))));
    await this.page.locator("h1").waitFor();
    await this.page.locator(".loading").first().waitFor({ state: "detached" });
  }

  /** Clicks a button, in the row with this text if one is given. */
  click(name: string, row?: string): Promise<void> {
    return (row ? this.page.getByRole("row").filter({ hasText: row }) : this.page).getByRole("button", { name, exact: true }).click();
  }

  /** Clicks a dialog's button, and waits until that has worked. */
  async confirm(name: string): Promise<void> {
    await this.click(name);
    await this.page.getByRole("dialog").waitFor({ state: "detached" });
  }

  async fill(fields: Record<string, string>): Promise<void> {
    for (const [label, text] of Object.entries(fields)) await this.page.getByLabel(label, { exact: true }).fill(text);
  }

  /** Replaces an editor's text. */
  async type(name: string, text: string): Promise<void> {
    await this.page.getByRole("textbox", { name, exact: true }).click();
    await this.page.keyboard.press("Control+a");
    // To replace coloured text, Chromium itself tries an inline style. The policy blocks that, which does no harm, but is reported.
    await this.page.keyboard.press("Backspace");
    await this.page.keyboard.insertText(text);
  }

  async sees(text: string | RegExp): Promise<void> {
    await this.page
      .getByText(text)
      .filter({ visible: true })
      .first()
      .waitFor()
      .catch(async (cause: unknown) => {
        throw new Error(`the page does not show ${text}:\n${await this.page.locator("body").innerText()}\n${this.problems}`, { cause });
      });
  }

  /** Checks the page as it is: with axe in both themes, and on a narrow screen. With CIRRUS_SCREENSHOTS=DIRECTORY, keeps pictures. */
  async inspect(name: string): Promise<void> {
    const { page } = this;
    const [directory, wide] = [process.env["CIRRUS_SCREENSHOTS"], page.viewportSize()!];
    const keep = (kind: string) => directory && page.screenshot({ path: join(directory, `${name}-${kind}.png`), caret: "initial" });
    if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
    for (const colorScheme of ["dark", "light"] as const) {
      await page.emulateMedia({ colorScheme });
      await keep(colorScheme);
      const violations = await page.evaluate<axe.Result[]>(
        "axe.run({ preload: false, resultTypes: ['violations'] }).then((found) => found.violations)",
      );
      for (const { impact, help, nodes } of violations) {
        if (impact === "serious" || impact === "critical") this.problems.push(`${name}, ${colorScheme}: ${help}: ${nodes[0]?.html}`);
      }
    }
    await page.setViewportSize({ width: 380, height: wide.height });
    await keep("narrow");
    if (await page.evaluate(() => document.documentElement.scrollWidth > innerWidth)) this.problems.push(`${name} is too wide for a phone`);
    await page.setViewportSize(wide);
  }
}
