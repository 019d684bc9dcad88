import assert from "node:assert/strict";
import { test } from "node:test";
import { launch, Visitor } from "../browser.js";
import { eventually } from "../eventually.js";
import { TestCluster } from "../nodes/cluster.js";

const NOTE = `First line\n${"A long sentence about the order. ".repeat(6)}The end.`;

test("in a table of 10,000 wide rows", async (context) => {
  const cluster = await TestCluster.start(1);
  const shop = cluster.client().database("ada", "shop");
  await shop.transaction([
    `CREATE TABLE orders (id INTEGER PRIMARY KEY, cents INTEGER, code TEXT, note TEXT, "un""typed", a AS (note), b AS (note), c AS (id % 3))`,
    "CREATE VIEW totals AS SELECT id * 2 AS twice FROM orders",
    "CREATE VIEW unsortable AS SELECT id, json(iif(id = 9000, '{', '1')) AS document FROM orders",
  ]);
  for (let first = 1; first < 10_000; first += 1000) {
    await shop.execute(
      `WITH RECURSIVE n (i) AS (SELECT ?1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)
      INSERT INTO orders SELECT i, 9007199254740992 + i, printf('%05d', i), ?2,
        CASE i WHEN 9001 THEN 7 WHEN 9002 THEN '7' WHEN 9003 THEN x'ff00' WHEN 9004 THEN 'It''s 100%' END FROM n`,
      [first, NOTE],
    );
  }

  const visitor = await Visitor.open(await launch(context), cluster.endpoints[0]!);
  const { page } = visitor;
  const grid = page.getByRole("group", { name: "Rows", exact: true });
  const rows = grid.locator("tbody tr");
  const details = page.getByRole("region", { name: "Details" });
  const beginsWith = (id: number) =>
    eventually(`the first row is ${id}`, async () => (await rows.locator("td").first().innerText()) === String(id));
  const press = async (...keys: string[]) => {
    for (const key of keys) await page.keyboard.press(key);
  };
  const addFilter = async (column: string, operator: string, value?: string) => {
    await page.getByLabel("Column", { exact: true }).selectOption({ label: column });
    await page.getByLabel("Operator").selectOption(operator);
    if (value !== undefined) await visitor.fill({ "Value to look for": value });
    await visitor.click("Add filter");
  };
  const reload = async () => {
    await page.reload();
    await visitor.sees("1–50 of 10,000 rows");
  };
  await visitor.go("users/ada/databases");

  await context.test("each row takes one line, and no number is cut", async () => {
    await visitor.sees("1–50 of 10,000 rows");
    assert.ok(await rows.evaluateAll((all) => all.every((row) => row.clientHeight < 35)));
    assert.ok(await grid.getByText("9007199254740993").evaluate((cell) => cell.scrollWidth <= cell.clientWidth));
  });

  await context.test("sorting covers the whole table, and begins at the first page", async () => {
    await visitor.click("Next");
    await visitor.sees("51–100 of 10,000 rows");
    await visitor.click("c");
    await beginsWith(3);
    await visitor.click("c");
    await beginsWith(9998);
    await visitor.click("Next");
    await beginsWith(9848);
    await visitor.click("c");
    await beginsWith(1);
  });

  await context.test("filters find and count rows that were never loaded, whatever their types", async () => {
    const cases = [
      { column: "cents", operator: "=", value: "9007199254749993", matching: "1" },
      { column: "code", operator: "≥", value: "09990", matching: "11" },
      { column: 'un"typed', operator: "=", value: "7", matching: "2" },
      { column: 'un"typed', operator: "≠", value: "7", matching: "9,998" },
      { column: 'un"typed', operator: "contains", value: "\\xff", matching: "1" },
      { column: 'un"typed', operator: "is not NULL", matching: "4" },
      { column: "code", operator: "contains", value: "%", matching: "0" },
    ];
    for (const { column, operator, value, matching } of cases) {
      await addFilter(column, operator, value);
      await visitor.sees(new RegExp(`of ${matching} matching rows? \\(10,000 in all\\)`));
      await page.getByLabel("Remove the filter").click();
      await visitor.sees("1–50 of 10,000 rows");
    }

    await addFilter("id", ">", "8900");
    await addFilter("any column", "contains", "IT'S");
    await visitor.sees("of 1 matching row");
    await beginsWith(9004);
    await rows.getByText("09004").click();
    await visitor.inspect("grid");
  });

  await context.test("the keyboard sorts, walks through the rows, and opens their details", async () => {
    await reload();
    await page.getByRole("button", { name: "New row" }).focus();
    await press("Tab", "ArrowRight", "Enter", "Enter");
    await beginsWith(10_000);
    await press("Tab", "ArrowDown", "Enter");
    await details.getByText("09999").waitFor();
    assert.equal(await details.locator("dd").nth(3).innerText(), NOTE);
    await press("End");
    await details.getByText("09951").waitFor();
    await press("Tab", "Escape");
    await details.waitFor({ state: "detached" });
    await grid.locator("tr:focus", { hasText: "09951" }).waitFor();
  });

  await context.test("deleting a sorted row hits that row, closes its details, and lowers the count", async () => {
    await rows.getByText("09998").click();
    await visitor.click("Delete");
    await visitor.confirm("Delete the row");
    await visitor.sees("of 9,999 rows");
    await details.waitFor({ state: "detached" });
    await grid.locator("tr:focus", { hasText: "09997" }).waitFor();
    assert.deepEqual(await shop.query("SELECT id FROM orders WHERE id = 9998"), []);
  });

  await context.test("a view's computed numbers are filtered as numbers", async () => {
    await page.getByLabel("Table").selectOption("totals");
    await addFilter("twice", "<", "11");
    await visitor.sees("1–5 of 5 matching rows");
  });

  await context.test("an order that fails shows no old rows, and can be replaced", async () => {
    await page.getByLabel("Table").selectOption("unsortable");
    await visitor.click("document");
    await visitor.sees("malformed JSON");
    assert.equal(await rows.count(), 0);
    await visitor.click("id");
    await beginsWith(1);
  });

  assert.deepEqual(visitor.problems, []);
});
