// Enqueues jobs with BullMQ, or works them off. It talks to the test as pacing.py describes.
//
// Usage: bullmq_jobs.js HOST:PORT (enqueue NUMBER | work)

import { Queue, Worker } from "bullmq";

// Each write waits for a quorum, so several connections work at the same time.
const CONNECTIONS = 8;
const JOBS_PER_CONNECTION = 8;

const [address, role, jobs] = process.argv.slice(2);
const [host, port] = address.split(":");
const connection = { host, port: Number(port) };

const permits = (async function* () {
  for await (const bytes of process.stdin) yield* bytes;
})();

// BullMQ would carry on after an error, but a change of leader must not cause any.
function fail(error) {
  console.error(error);
  process.exit(1);
}

let next = 0;

async function enqueue() {
  const queue = new Queue("jobs", { connection }).on("error", fail);
  const addJobs = async () => {
    while (next < Number(jobs)) {
      const jobId = `job-${next++}`;
      await permits.next();
      console.log((await queue.add("report", {}, { jobId })).id);
    }
  };
  await Promise.all(Array.from({ length: JOBS_PER_CONNECTION }, addJobs));
  await queue.close();
}

function work() {
  const run = async (job) => {
    await permits.next();
    console.log(job.id);
  };
  new Worker("jobs", run, { connection, concurrency: JOBS_PER_CONNECTION }).on("error", fail);
}

await Promise.all(Array.from({ length: CONNECTIONS }, { enqueue, work }[role]));
