import assert from "node:assert/strict";
import { test } from "node:test";
import { Operation } from "cirrus-db";
import { eventually } from "../eventually.js";
import { Subscriber } from "../subscriber.js";
import { kill, TestCluster } from "./cluster.js";

const WRITERS = 8;
const WRITES_PER_PHASE = 100;
const LIBRARY = `
---@procedure read
---@read_only
function read(key) return tonumber(kv.get(key)) or 0 end
`;

test("a counter, a watch and live queries go on through the death of the leader that serves them", async (context) => {
  const cluster = await TestCluster.start(3);
  await cluster.upload("counter", LIBRARY);
  const table = cluster.client().database("ada", "counter");
  await table.transaction(["CREATE TABLE counter (count)", "INSERT INTO counter VALUES (0)"]);

  const leader = await cluster.leader();
  let isKilled = false;
  // The client would choose a node at random, and might never notice the kill.
  const db = cluster.client({
    fetch: (url, init) => (isKilled || url.startsWith(leader.endpoint) ? fetch(url, init) : Promise.reject(new TypeError("not yet"))),
  });
  const rows = new Subscriber(db.database("ada", "counter").liveQuery<{ count: number }>("SELECT count FROM counter"));
  const calls = new Subscriber(db.liveCall("counter.read", "{ada}.count"));
  const watch = await db.watch("{ada}.count");
  context.after(async () => {
    rows.unsubscribe();
    calls.unsubscribe();
    watch.close();
    await cluster.stop();
  });
  await Promise.all([rows.sees([{ count: 0 }]), calls.sees(0)]);

  const sums: number[] = [];
  const watched: number[] = [];
  let goal = Infinity;
  const write = async () => {
    while (sums.length < goal) {
      const [sum] = await db.batch([Operation.increment("{ada}.count"), Operation.sql(table, "UPDATE counter SET count = count + 1")]);
      sums.push(Number(sum));
    }
  };
  const follow = async () => {
    for await (const events of watch) for (const event of events) watched.push(event.type === "put" ? Number(event.entry.valueText) : NaN);
  };
  const disturb = async () => {
    await eventually("the writes are under way", () => sums.length >= WRITES_PER_PHASE && watched.length > 0);
    isKilled = true;
    await kill(leader);
    goal = sums.length + WRITES_PER_PHASE;
  };
  const following = follow();
  await Promise.race([following, Promise.all([disturb(), ...Array.from({ length: WRITERS }, write)])]);

  const total = sums.length;
  const everyCount = Array.from({ length: total }, (_, index) => index + 1);
  assert.deepEqual(ascending(sums), everyCount);
  assert.equal(await db.getText("{ada}.count"), `${total}`);
  await Promise.race([following, eventually("the watch has caught up", () => watched.length >= total)]);
  assert.deepEqual(watched, everyCount);
  await Promise.all([rows.sees([{ count: total }]), calls.sees(total)]);
  for (const counts of [rows.results.map(([row]) => row!.count), calls.results.map(Number)]) {
    assert.deepEqual(counts, ascending([...new Set(counts)]));
  }
  assert.deepEqual([rows.errors, calls.errors], [[], []]);
});

function ascending(numbers: number[]): number[] {
  return [...numbers].sort((left, right) => left - right);
}
