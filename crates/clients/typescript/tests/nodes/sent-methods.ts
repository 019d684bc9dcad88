import { subscribe, unsubscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";

const CHANNEL = "http.client.request.start";

/** Returns the gRPC method of each HTTP request that this process sends while `work` runs. */
export async function methodsSentDuring(work: () => Promise<void>): Promise<string[]> {
  const methods: string[] = [];
  const note = (event: unknown) => void methods.push((event as { request: ClientRequest }).request.path.replace(/.*\//, ""));
  subscribe(CHANNEL, note);
  try {
    await work();
  } finally {
    unsubscribe(CHANNEL, note);
  }
  return methods;
}
