// The fake network behind real sockets, since a client with its own `fetch` does not pipeline.
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";
import type { TestContext } from "node:test";
import type { CirrusOptions } from "cirrus-db";
import { FakeNetwork, type Sent } from "./network.js";

/** Returns a network of two nodes, whose client uses `node:http`. */
export async function networkOnSockets(context: TestContext, options: Partial<CirrusOptions> = {}): Promise<FakeNetwork> {
  const receive = (sent: Sent): void => network.receive(sent);
  const endpoints = [await listen(context, receive), await listen(context, receive)];
  const network = new FakeNetwork({ endpoints, fetch: undefined, ...options });
  return network;
}

async function listen(context: TestContext, receive: (sent: Sent) => void): Promise<string> {
  const server = createServer(async (request, response) => receive(await sentOf(request, response)));
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    server.close();
    server.closeAllConnections();
  });
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

async function sentOf(request: IncomingMessage, response: ServerResponse): Promise<Sent> {
  const hangUp = new AbortController();
  response.on("close", () => response.writableFinished || hangUp.abort());

  const headers = request.headers as Record<string, string>;
  return {
    url: `http://${request.headers.host}${request.url}`,
    init: { headers, body: new Uint8Array(await buffer(request)), signal: hangUp.signal },
    resolve: (answer) => void relay(answer, response).catch((error: Error) => response.destroy(error)),
    reject: (error) => response.destroy(error),
  };
}

async function relay(answer: Response, response: ServerResponse): Promise<void> {
  response.writeHead(answer.status, Object.fromEntries(answer.headers));
  for await (const chunk of answer.body ?? []) response.write(chunk);
  response.end();
}
