import assert from "node:assert/strict";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";
import { type Cirrus, Compare, Operation } from "cirrus-db";
import { PATIENCE_MS } from "../eventually.js";
import { run } from "../run.js";
import { BINARY, TestCluster } from "./cluster.js";
import { methodsSentDuring } from "./sent-methods.js";

const LIBRARY = `
function add(key, amount) return kv.incr(key, tonumber(amount)) end
function refuse(key) error("no credit") end`;

let cluster: TestCluster;
let db: Cirrus;

before(async () => {
  cluster = await TestCluster.start(1);
  await cluster.upload("lib", LIBRARY);
  db = cluster.client({ attemptTimeoutMs: PATIENCE_MS });
});
after(() => cluster.stop());

test("concurrent requests of every kind travel in one pipeline, and get their own results", async () => {
  const notes = db.database("ada", "notes");
  await notes.execute("CREATE TABLE notes (text)");
  await db.put("name", "Ada");

  const methods = await methodsSentDuring(async () => {
    const results = await Promise.all([
      db.getText("name"),
      db.put("new", "value").then((version) => version > 0),
      db.delete("missing"),
      db.increment("visits", 2),
      db.batch([Operation.increment("orders", 3)]),
      db.transact({ when: [Compare.absent("name")] }).then(({ succeeded }) => succeeded),
      db.call("lib.add", "sum", [4]),
      notes.execute("INSERT INTO notes VALUES ('one')").then(({ affectedRows }) => affectedRows),
      notes.query("SELECT 5 AS five"),
    ]);
    assert.deepEqual(results, ["Ada", true, false, 2n, [3n], false, 4, 1, [{ five: 5 }]]);
  });
  assert.deepEqual(methods, ["Pipeline"]);
});

test("a call fails in a pipeline exactly as it does alone", async () => {
  const refuse = { procedure: "lib.refuse", keys: "key" };
  const [alone] = await db.callMany([refuse]);
  assert.equal(alone.status, "rejected");
  assert.deepEqual(await db.callMany([refuse, refuse]), [alone, alone]);
});

test("each of many calls takes effect once", async () => {
  const calls = Array.from({ length: 1000 }, () => ({ procedure: "lib.add", keys: "counter", args: [1] }));
  const methods = await methodsSentDuring(async () => {
    const sums = (await db.callMany(calls)).map((outcome) => (outcome.status === "fulfilled" ? outcome.value : assert.fail(outcome.reason)));
    assert.equal(new Set(sums).size, calls.length);
  });
  assert.equal(methods[0], "Pipeline");
  assert.equal(await db.getText("counter"), "1000");
});

test("concurrent reads get values that together exceed what a connection may leave unread", async () => {
  const bytes = 1 << 20;
  await db.put("large", new Uint8Array(bytes));
  const lengths = await Promise.all(Array.from({ length: 100 }, async () => (await db.get("large"))?.length));
  assert.deepEqual(new Set(lengths), new Set([bytes]));
});

test("insertMany inserts every row in order, whatever the names contain", async () => {
  const odd = db.database("ada", "odd");
  await odd.execute('CREATE TABLE "a""b" ("order", "x"") --")');
  const rows = Array.from({ length: 5345 }, (_, index) => [index + 1, Uint8Array.of(index % 256)]);
  assert.equal(await odd.insertMany('a"b', ["order", 'x") --'], rows.values()), 5345);
  assert.deepEqual(await odd.query('SELECT count(*) AS count FROM "a""b" WHERE rowid = "order"'), [{ count: 5345 }]);
});

test("an end user's concurrent requests are served without a pipeline", async (context) => {
  const secure = await TestCluster.start(1, {}, "--auto-tls");
  context.after(() => secure.stop());
  const { endpoint, grpcAddress, directory } = secure.nodes[0] ?? assert.fail("there is no node");
  const admin = join(directory, "admin");
  const flags = [`--endpoints=${grpcAddress}`, `--credentials=${admin}`, `--timeout-ms=${PATIENCE_MS}`];
  const token = await run(directory, BINARY, "token", "create", "--only-user=ada", ...flags);

  // Node.js reads this variable only when it starts, so the client runs in a process of its own.
  process.env["NODE_EXTRA_CA_CERTS"] = join(admin, "ca.crt");
  const program = fileURLToPath(new URL("end-user.js", import.meta.url));
  await run(directory, process.execPath, program, endpoint.replace("http:", "https:"), token);
});
