// Sends the webhooks of the queue, each at least once. It keeps no state, so it may be killed at any time.
import { setTimeout as sleep } from "node:timers/promises";
import { Cirrus } from "cirrus-db";

const QUEUE = "app-webhooks";
const TIMEOUT_MS = 5000;
const POLL_MS = 1000;

const url = new URL(process.env.WEBHOOK_URL);
const db = new Cirrus({ endpoints: process.env.NODES.split(","), token: process.env.WORKER_TOKEN });

async function claim() {
  try {
    return await db.call("webhooks.claim", QUEUE);
  } catch (error) {
    console.error(`The queue cannot be read: ${error.message}`);
    return [];
  }
}

async function deliver({ id, body }) {
  try {
    const response = await fetch(url, {
      method: "POST",
      headers: { "content-type": "application/json", "idempotency-key": id },
      body,
      // Following a redirect could turn this into a GET, whose success would lose the webhook.
      redirect: "manual",
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    await response.body?.cancel();
    if (!response.ok) throw new Error(`status ${response.status}`);
    await db.call("webhooks.acknowledge", QUEUE, [id]);
    console.log(`Webhook ${id} is delivered.`);
  } catch (error) {
    console.error(`Webhook ${id} has failed: ${error.message}`);
  }
}

console.log(`The worker is process ${process.pid}.`);
while (true) {
  const webhooks = await claim();
  await Promise.all(webhooks.map(deliver));
  if (webhooks.length === 0) await sleep(POLL_MS);
}
