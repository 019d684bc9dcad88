// The transport of Node.js, on real sockets. The other tests in this folder pass a `fetch`.
import assert from "node:assert/strict";
import { once } from "node:events";
import http, { createServer, type IncomingHttpHeaders, type RequestListener, type ServerResponse } from "node:http";
import type { AddressInfo, Socket } from "node:net";
import { test, type TestContext } from "node:test";
import { create, toBinary } from "@bufbuild/protobuf";
import { Cirrus } from "cirrus-db";
import { GetResponseSchema, KeyValue, WatchResponseSchema } from "cirrus-db/v1/key_value";
import { encodeFrame } from "../../dist/transport/frames.js";
import { createTransport } from "../../dist/transport/http-node.js";
import { eventually, PATIENCE_MS } from "../eventually.js";
import { PACKAGE } from "../repository.js";
import { run } from "../run.js";

const GRPC_WEB = { "content-type": "application/grpc-web+proto" };
const REFUSAL = { "grpc-status": "3", "grpc-message": "refused" };
const TRAILERS = Buffer.from("\x80\0\0\0\x10Grpc-Status: 0\r\n", "latin1");
const VALUE = encodeFrame(toBinary(GetResponseSchema, create(GetResponseSchema, { found: true, value: Uint8Array.of(7) })));
/** More than the kernel's buffers of a connection hold. */
const FLOOD_MIB = 128;

async function serve(context: TestContext, listener: RequestListener) {
  const sockets: Socket[] = [];
  const server = createServer(listener).on("connection", (socket) => sockets.push(socket));
  server.keepAliveTimeout = 0;
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    server.close();
    server.closeAllConnections();
  });

  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return { server, sockets, endpoint, db: connect(endpoint) };
}

function connect(endpoint: string): Cirrus {
  return new Cirrus({ endpoints: [endpoint], timeoutMs: PATIENCE_MS, attemptTimeoutMs: PATIENCE_MS });
}

function answerGet(response: ServerResponse): void {
  response.writeHead(200, GRPC_WEB).end(Buffer.concat([VALUE, TRAILERS]));
}

test("answers and refusals leave their connection to the next request, until it has been idle for long", async (context) => {
  context.mock.method(globalThis, "fetch", () => assert.fail("the client has used fetch"));
  const { endpoint, sockets } = await serve(context, ({ url }, response) => {
    if (url === "/behind/a/proxy/cirrus.v1.KeyValue/Get") answerGet(response);
    else response.writeHead(200, REFUSAL).end();
  });
  const db = connect(`${endpoint}/behind/a/proxy/`);
  for (let round = 0; round < 20; round++) {
    assert.deepEqual(await db.get("key"), Uint8Array.of(7));
    await assert.rejects(db.put("key", "value"), { message: "refused", outcomeUnknown: false });
  }
  assert.equal(sockets.length, 1);
  await eventually("the client closes the connection", () => sockets[0]!.destroyed);
});

test("the headers survive an instrumentation that copies them, as OpenTelemetry's does", async (context) => {
  const original = http.request;
  const copyHeaders = (options: http.RequestOptions) => original({ ...options, headers: Object.assign({ traced: "yes" }, options.headers) });
  context.mock.method(http, "request", copyHeaders);
  let seen: IncomingHttpHeaders = {};
  const { endpoint } = await serve(context, ({ headers }, response) => {
    seen = headers;
    answerGet(response);
  });
  await new Cirrus({ endpoints: [endpoint], token: "secret", timeoutMs: PATIENCE_MS }).get("key");
  assert.deepEqual([seen["traced"], seen.authorization, seen["accept-encoding"]], ["yes", "Bearer secret", "identity"]);
  assert.ok(seen["content-length"]);
});

test("an idle client keeps nothing that would hold up the exit of its process", async (context) => {
  const { endpoint } = await serve(context, (_request, response) => answerGet(response));
  const program = `
    import { Cirrus } from "cirrus-db";
    await new Cirrus({ endpoints: ["${endpoint}"], timeoutMs: ${2 * PATIENCE_MS}, attemptTimeoutMs: ${PATIENCE_MS} }).get("key");
    console.log(process.getActiveResourcesInfo().filter((kind) => /TCP|Timeout/.test(kind)));`;
  assert.equal(await run(PACKAGE, process.execPath, "--input-type=module", "--eval", program), "[]\n");
});

test("a server that closes each connection after its answer, like a stopping node, gets each request once", async (context) => {
  const { db, sockets } = await serve(context, (_request, response) => answerGet(response.setHeader("connection", "close")));
  for (let round = 0; round < 10; round++) await db.get("key");
  assert.equal(sockets.length, 10);
});

const BREAKS: Record<string, (response: ServerResponse) => void> = {
  "before the answer": (response) => response.destroy(),
  "within the answer": (response) => response.writeHead(200, GRPC_WEB).write(VALUE.subarray(0, 3), () => response.destroy()),
};

for (const [moment, breakConnection] of Object.entries(BREAKS)) {
  test(`a write may have taken effect if a new or a reused connection breaks ${moment}`, async (context) => {
    let attempts = 0;
    const { db, sockets } = await serve(context, (_request, response) => {
      attempts += 1;
      if (attempts % 2 === 1) breakConnection(response);
      else response.writeHead(200, REFUSAL).end();
    });
    await assert.rejects(db.put("new", "value"), { message: "refused", outcomeUnknown: true });
    await assert.rejects(db.put("reused", "value"), { message: "refused", outcomeUnknown: true });
    assert.equal(sockets.length, 3);
  });
}

test("a write has no effect if TLS fails or hangs, or if nobody listens", async (context) => {
  const { endpoint, server, db } = await serve(context, () => assert.fail("a request has arrived"));
  const secure = connect(endpoint.replace("http:", "https:"));
  const brief = { timeoutMs: 200 };
  await assert.rejects(secure.put("key", "value", brief), { outcomeUnknown: false });

  // With this listener, the server neither answers a handshake, nor closes its connection.
  server.on("clientError", () => {});
  await assert.rejects(secure.put("key", "value", brief), { code: "DEADLINE_EXCEEDED", outcomeUnknown: false });

  server.close();
  await assert.rejects(db.put("key", "value", brief), { outcomeUnknown: false });
});

test("many watches keep no request waiting, and closing or aborting frees each connection", async (context) => {
  let isPutWaiting = false;
  const { db, sockets } = await serve(context, ({ url }, response) => {
    if (url?.endsWith("/Watch")) response.writeHead(200, GRPC_WEB).write(encodeFrame(new Uint8Array()));
    else isPutWaiting = true;
  });
  const watches = await Promise.all(Array.from({ length: 300 }, () => db.watch("prefix")));
  const controller = new AbortController();
  const put = db.put("key", "value", { signal: controller.signal });
  await eventually("the put arrives", () => isPutWaiting);

  controller.abort(new Error("enough"));
  await assert.rejects(put, /enough/);
  for (const watch of watches) watch.close();
  await eventually("all connections are closed", () => sockets.every((socket) => socket.destroyed));
});

test("a stream that nobody reads makes its sender wait, and loses nothing", async (context) => {
  const position = "x".repeat(1 << 20);
  const frame = encodeFrame(toBinary(WatchResponseSchema, create(WatchResponseSchema, { position })));
  let sent = 0;
  const { db } = await serve(context, async ({ url }, response) => {
    if (url?.endsWith("/Get")) return answerGet(response);
    response.writeHead(200, GRPC_WEB);
    for (; sent < FLOOD_MIB; sent++) await new Promise((resolve) => response.write(frame, resolve));
    response.end(TRAILERS);
  });
  const stream = db.raw.stream(KeyValue.method.watch, {});
  await stream.next();
  // Each of these turns the event loop, so the stream could move on.
  for (let round = 0; round < 4 * FLOOD_MIB; round++) await db.get("key");
  assert.ok(sent < FLOOD_MIB);

  let received = 1;
  for await (const message of stream) received += Number(message.position === position);
  assert.equal(received, FLOOD_MIB);
});

test("an answer that comes before the whole request has been sent ends the upload", async (context) => {
  const { endpoint, sockets } = await serve(context, (_request, response) => response.writeHead(413).end());
  const body = new Uint8Array(FLOOD_MIB << 20);
  const response = await createTransport(undefined)({ endpoint, path: "/", headers: {}, body }).response;
  assert.equal(await response.read(), undefined);
  await eventually("the connection is closed", () => sockets[0]!.destroyed);
  assert.ok(sockets[0]!.bytesRead < body.length);
});

test("a proxy's page is quoted, even if it never ends", async (context) => {
  const { db } = await serve(context, (_request, response) => response.writeHead(403).write("go away ".repeat(100)));
  await assert.rejects(db.get("key"), { code: "PERMISSION_DENIED", message: /HTTP status 403.*go away/ });
});
