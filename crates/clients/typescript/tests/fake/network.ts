// A `fetch` whose requests the tests answer by hand.
import { create, type DescMessage, fromBinary, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { anyPack } from "@bufbuild/protobuf/wkt";
import { Cirrus, type CirrusOptions } from "cirrus-db";
import { Cluster, type StatusResponseSchema } from "cirrus-db/v1/cluster";
import { ErrorInfoSchema, RetryInfoSchema } from "../../dist/generated/google/rpc/error_details_pb.js";
import { StatusSchema } from "../../dist/generated/google/rpc/status_pb.js";
import { eventually, PATIENCE_MS } from "../eventually.js";

export const FAILED_PRECONDITION = 9;
export const UNAVAILABLE = 14;
export const UNAUTHENTICATED = 16;

export interface Refusal {
  code: number;
  reason: string;
  message?: string;
  metadata?: Record<string, string>;
  retryAfterMs?: number;
}

function statusFields({ code, reason, message = "refused", metadata = {}, retryAfterMs = 0 }: Refusal): Record<string, string> {
  const retryDelay = { seconds: BigInt(Math.floor(retryAfterMs / 1000)), nanos: (retryAfterMs % 1000) * 1e6 };
  const details = [
    anyPack(ErrorInfoSchema, create(ErrorInfoSchema, { domain: "cirrus", reason, metadata })),
    anyPack(RetryInfoSchema, create(RetryInfoSchema, { retryDelay })),
  ];
  const status = Buffer.from(toBinary(StatusSchema, create(StatusSchema, { code, message, details })));
  const unpadded = status.toString("base64").replaceAll("=", "");
  return { "grpc-status": `${code}`, "grpc-message": encodeURIComponent(message), "grpc-status-details-bin": unpadded };
}

export class FakeRequest<Input extends DescMessage = DescMessage, Output extends DescMessage = DescMessage> {
  #body: ReadableStreamDefaultController<Uint8Array> | undefined;

  constructor(
    readonly method: { input: Input; output: Output },
    readonly sent: Sent,
  ) {}

  get message(): MessageShape<Input> {
    return fromBinary(this.method.input, (this.sent.init.body as Uint8Array).subarray(5));
  }

  /** The messages of a body that has several frames. */
  get messages(): MessageShape<Input>[] {
    const body = Buffer.from(this.sent.init.body as Uint8Array);
    const messages = [];
    for (let start = 0, end; start < body.length; start = end) {
      end = start + 5 + body.readUInt32BE(start + 1);
      messages.push(fromBinary(this.method.input, new Uint8Array(body.subarray(start + 5, end))));
    }
    return messages;
  }

  get host(): string {
    return new URL(this.sent.url).host;
  }

  get headers(): Headers {
    return new Headers(this.sent.init.headers);
  }

  get isAborted(): boolean {
    return this.sent.init.signal?.aborted === true;
  }

  send(...messages: MessageInitShape<Output>[]): this {
    for (const message of messages) this.#sendFrame(0, toBinary(this.method.output, create(this.method.output, message)));
    return this;
  }

  /** Ends the answer with trailers. */
  end(refusal?: Refusal): void {
    const fields = Object.entries(refusal ? statusFields(refusal) : { "grpc-status": "0" });
    this.#sendFrame(0x80, Buffer.from(fields.map(([name, value]) => `${name}: ${value}\r\n`).join("")));
    this.cut();
  }

  answer(message: MessageInitShape<Output>): void {
    this.send(message).end();
  }

  /** Answers with a status in the headers. */
  refuse(refusal: Refusal): void {
    this.sent.resolve(new Response(null, { headers: statusFields(refusal) }));
  }

  /** Ends the body without trailers. */
  cut(): void {
    this.#openBody().close();
  }

  /** Fails as the `fetch` of Node.js does. */
  fail(code: "ECONNRESET" | "ECONNREFUSED"): void {
    const error = new TypeError("fetch failed", { cause: Object.assign(new Error(code), { code }) });
    if (this.#body) this.#body.error(error);
    else this.sent.reject(error);
  }

  /** Sends three bytes at a time, so that no test gets a frame, or even its header, in one piece. */
  #sendFrame(flags: number, payload: Uint8Array): void {
    const frame = Buffer.concat([Buffer.of(flags, 0, 0, 0, 0), payload]);
    frame.writeUInt32BE(payload.length, 1);
    for (let at = 0; at < frame.length; at += 3) this.#openBody().enqueue(frame.subarray(at, at + 3));
  }

  #openBody(): ReadableStreamDefaultController<Uint8Array> {
    if (this.#body === undefined) {
      const body = new ReadableStream<Uint8Array>({ start: (controller) => void (this.#body = controller) });
      this.sent.resolve(new Response(body, { headers: { "content-type": "application/grpc-web+proto" } }));
    }
    return this.#body!;
  }
}

export interface Sent {
  url: string;
  init: RequestInit;
  resolve(response: Response): void;
  reject(error: Error): void;
}

export class FakeNetwork {
  readonly sent: Sent[] = [];
  readonly db: Cirrus;
  /** The client's questions for a node's status. They are not among `sent`. */
  readonly questions: Sent[] = [];
  /** What the nodes answer to them. Without it, they are silent. */
  status: MessageInitShape<typeof StatusResponseSchema> | undefined;
  #taken = 0;

  constructor(options: Partial<CirrusOptions> = {}) {
    this.db = new Cirrus({
      endpoints: ["http://a", "http://b/", "http://c"],
      timeoutMs: PATIENCE_MS,
      attemptTimeoutMs: PATIENCE_MS,
      fetch: (url, init) => new Promise((resolve, reject) => this.receive({ url, init, resolve, reject })),
      ...options,
    });
  }

  receive(sent: Sent): void {
    const isQuestion = sent.url.endsWith("/Status");
    (isQuestion ? this.questions : this.sent).push(sent);
    if (isQuestion && this.status !== undefined) new FakeRequest(Cluster.method.status, sent).answer(this.status);
  }

  /** Waits for the next request, which must be one of this method. */
  async next<Input extends DescMessage, Output extends DescMessage>(method: { name: string; input: Input; output: Output }) {
    await eventually(`the client sends ${method.name}`, () => this.sent.length > this.#taken);
    const sent = this.sent[this.#taken++]!;
    if (!sent.url.endsWith(`/${method.name}`)) throw new Error(`expected ${method.name}, not ${sent.url}`);
    return new FakeRequest(method, sent);
  }
}
