// Enqueues jobs with BullMQ and works them off, until standard input ends. Prints a line for each job that has run.
// Fails unless each job runs exactly once. BullMQ's client connects again by itself, and repeats the commands that had no reply.
//
// Usage: bullmq_steady.js HOST:PORT

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const PAUSE_MS = 20;

const [host, port] = process.argv[2].split(":");
const connection = { host, port: Number(port) };

let goesOn = true;
process.stdin.on("end", () => (goesOn = false)).resume();

function fail(error) {
  console.error(error);
  process.exit(1);
}

const ran = new Set();
async function run({ data: { number } }) {
  assert(!ran.has(number), `job ${number} runs twice`);
  ran.add(number);
  console.log(number);
}

const queue = new Queue("jobs", { connection }).on("error", fail);
const worker = new Worker("jobs", run, { connection, concurrency: 4 })
  .on("error", fail)
  .on("failed", (_job, error) => fail(error))
  .on("stalled", (id) => fail(`job ${id} was taken, but no worker got it`));

let enqueued = 0;
while (goesOn) {
  // The job has no id of its own, so a repeated command would add a second job.
  await queue.add("report", { number: enqueued });
  enqueued++;
  await sleep(PAUSE_MS);
}

while ((await queue.getCompletedCount()) < enqueued) await sleep(PAUSE_MS);
await worker.close();
assert.equal(ran.size, enqueued);
assert.equal(await queue.getJobCountByTypes("completed", "waiting", "active"), enqueued);
await queue.close();
