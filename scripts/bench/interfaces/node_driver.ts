// Does the works through the TypeScript client. requests.py says what a driver does.
import { Cirrus } from "../../../crates/clients/typescript/dist/index.js";

const REPETITIONS_MIN = 3;
const MILLISECONDS_MIN = 500;
const SELECT = "SELECT id, name, amount FROM t";
const UPDATE = "UPDATE t SET amount = amount + 1 WHERE id = 1";

const [, httpAddress, workName = "", sizeText, position] = process.argv.slice(2);
const size = Number(sizeText);
const client = new Cirrus({ endpoints: [`http://${httpAddress}`] });
const rows = client.database("bench", "rows");

/** Each returns the number of its items. */
const works: Record<string, () => Promise<number>> = {
  async put() {
    await client.put("value", new Uint8Array(size).fill(120));
    return size;
  },

  async get() {
    return (await client.get("value"))?.length ?? 0;
  },

  async scan() {
    return (await Array.fromAsync(client.scan({ prefix: "key/" }))).length;
  },

  async call() {
    const numbers = Array.from({ length: size }, (_, number) => number);
    const result = await client.call("bench.echo", "key", [numbers]);
    return Array.isArray(result) ? result.length : 0;
  },

  insert() {
    const values = Array.from({ length: size }, (_, number) => [`name ${(number * 7919) % size}`, number]);
    return client.database("bench", "inserts").insertMany("t", ["name", "amount"], values);
  },

  async query() {
    return (await rows.query(SELECT)).length;
  },

  async watch() {
    let count = 0;
    for await (const events of await client.watch("key/", { position })) {
      count += events.length;
      if (count >= size) break;
    }
    return count;
  },

  async live() {
    let hasUpdated = false;
    for await (const result of rows.liveQuery(SELECT)) {
      if (hasUpdated) return result.length;
      await rows.execute(UPDATE);
      hasUpdated = true;
    }
    return 0;
  },
};

/** Returns the milliseconds that one repetition takes. */
async function repeat(): Promise<number> {
  const began = performance.now();
  const count = await works[workName]?.();
  const milliseconds = performance.now() - began;
  if (count !== size) throw new Error(`${workName} has ${count} items instead of ${size}`);
  return milliseconds;
}

await repeat();
const durations: number[] = [];
const began = performance.now();
while (durations.length < REPETITIONS_MIN || performance.now() - began < MILLISECONDS_MIN) {
  durations.push(await repeat());
}
durations.sort((left, right) => left - right);
console.log(Number(durations[durations.length >> 1]) / 1000);
