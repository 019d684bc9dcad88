// On Node.js, `fetch` and its web streams take several times the CPU time of `node:http`.
// `node:http2` is no cheaper, and only the port for gRPC accepts HTTP/2, which a client behind a proxy may not reach.
import http, { type ClientRequest, type IncomingMessage } from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { urlToHttpOptions } from "node:url";
import type { CirrusOptions } from "../options.js";
import { createTransport as createFetchTransport } from "./http-fetch.js";
import type { HttpCall, HttpRequest, HttpResponse, Transport } from "./http.js";

/** Proxies close idle connections, some after only 5 s. A write that meets such a close has an unknown outcome. */
const IDLE_MAX_MS = 4000;
/** Even a request that may wait for a slow node moves on if it gets no connection within this time. */
const CONNECT_MAX_MS = 10_000;
/** After this much silence, TCP's probes find out whether the other machine is still there. */
const KEEPALIVE_DELAY_MS = 60_000;

/** No request waits for another one's connection, since a watch never gives its own back. Idle connections let the process exit. */
const POOL_OPTIONS = { keepAlive: true, keepAliveMsecs: KEEPALIVE_DELAY_MS, timeout: IDLE_MAX_MS, maxFreeSockets: Infinity };
const PLAIN = { module: http, agent: new http.Agent(POOL_OPTIONS), connectedEvent: "connect" };
const SECURE = { module: https, agent: new https.Agent(POOL_OPTIONS), connectedEvent: "secureConnect" };

/** A parsed endpoint. */
interface Server {
  scheme: typeof PLAIN | typeof SECURE;
  host: http.RequestOptions["host"];
  port: http.RequestOptions["port"];
  pathPrefix: string;
}

/** Returns the transport of a client. */
export function createTransport(ownFetch: CirrusOptions["fetch"]): Transport {
  if (ownFetch !== undefined || usesProxyOfEnvironment()) return createFetchTransport(ownFetch);

  const servers = new Map<string, Server>();
  return (request) => {
    if (!servers.has(request.endpoint)) servers.set(request.endpoint, parseEndpoint(request.endpoint));
    return new NodeCall(servers.get(request.endpoint)!, request);
  };
}

/** Whether Node.js was told to heed `HTTPS_PROXY` and its like. Its `fetch` then does, but our pools would not. */
function usesProxyOfEnvironment(): boolean {
  const flags = [...process.execArgv, process.env["NODE_OPTIONS"]].join(" ");
  return process.env["NODE_USE_ENV_PROXY"] === "1" || flags.includes("--use-env-proxy");
}

function parseEndpoint(endpoint: string): Server {
  const url = new URL(endpoint);
  const { hostname, port } = urlToHttpOptions(url);
  const scheme = url.protocol === "https:" ? SECURE : PLAIN;
  return { scheme, host: hostname, port, pathPrefix: url.pathname.replace(/\/$/, "") };
}

class NodeCall implements HttpCall {
  readonly response: Promise<HttpResponse>;
  mayHaveArrived = true;
  readonly #request: ClientRequest;

  constructor({ scheme, host, port, pathPrefix }: Server, { path, headers, body }: HttpRequest) {
    // A list of headers would be a little cheaper, but OpenTelemetry's instrumentation garbles one.
    const request = scheme.module.request({ agent: scheme.agent, host, port, method: "POST", path: pathPrefix + path, headers });
    request.setHeader("accept-encoding", "identity");
    this.#request = request;
    this.response = new Promise((resolve, reject) => {
      request.on("response", (message) => {
        // A server that refuses a request early may never read the rest of it.
        if (!request.writableFinished) message.once("close", () => request.destroy());
        resolve(new NodeResponse(message));
      });
      request.on("error", reject);
    });
    if (!request.reusedSocket) request.on("socket", (socket) => this.#watchConnecting(socket, scheme.connectedEvent));
    request.end(body);
  }

  /** Closes the connection, which tells the node that nobody waits for the answer. */
  cancel(): void {
    this.#request.destroy();
  }

  #watchConnecting(socket: Socket, connectedEvent: string): void {
    if (!socket.connecting) return;
    this.mayHaveArrived = false;

    const timer = setTimeout(() => socket.destroy(new Error(`not established within ${CONNECT_MAX_MS} ms`)), CONNECT_MAX_MS);
    socket.once("close", () => clearTimeout(timer));
    socket.once(connectedEvent, () => {
      this.mayHaveArrived = true;
      clearTimeout(timer);
      socket.setKeepAlive(true, KEEPALIVE_DELAY_MS);
    });
  }
}

/** Reads a body more cheaply than the stream's own iterator does. */
class NodeResponse implements HttpResponse {
  readonly status: number;
  readonly headers = { get: (name: string) => this.#message.headers[name]?.toString() };
  readonly #message: IncomingMessage;
  #wakeReader: (() => void) | undefined;

  constructor(message: IncomingMessage) {
    this.status = message.statusCode!;
    this.#message = message;
    const wake = () => this.#wakeReader?.();
    message.on("readable", wake).on("error", wake).on("close", wake);
  }

  async read(): Promise<Uint8Array | undefined> {
    const message = this.#message;
    for (;;) {
      const chunk: Buffer | null = message.read();
      if (chunk !== null) return chunk;
      // Only then is the connection back in its pool, where the caller's next request finds it.
      if (message.readableEnded) return undefined;
      if (message.destroyed) throw new Error("the connection closed before the end of the response");
      await new Promise<void>((resolve) => (this.#wakeReader = resolve));
    }
  }
}
