import { type DescMessage, type DescMethod, type DescMethodUnary, fromBinary, type MessageShape } from "@bufbuild/protobuf";
import { CirrusError, malformedAnswer } from "../error.js";
import { encodeFrame, FrameDecoder } from "./frames.js";
import { type HeaderFields, type HttpCall, type HttpResponse, sourceOf } from "./http.js";
import type { Nodes } from "./nodes.js";
import { type Advice, FailedAttempt } from "./policy.js";
import { errorOfForeignAnswer, errorOfStatus } from "./status.js";
import { onAbort, startTimer } from "./waiting.js";

export type Method<Output extends DescMessage> = Pick<DescMethod, "name" | "parent"> & { output: Output };

/** An attempt of a request that has one answer, whether it travels alone or in a pipeline. */
export interface UnaryAttempt<Output extends DescMessage> {
  readonly endpoint: string;
  exchange(request: Uint8Array, limitMs: number, patienceMs: number): Promise<MessageShape<Output>>;
  close(): void;
}

/** Lets the concurrent requests of a client share pipelines. */
export interface Pipelining {
  /** Returns nothing if no pipeline can carry the request. */
  attempt<Output extends DescMessage>(
    method: DescMethodUnary<DescMessage, Output>,
    request: Uint8Array,
    signal: AbortSignal | undefined,
  ): UnaryAttempt<Output> | undefined;
}

/**
 * One request to one node. Its methods throw a `FailedAttempt`, or the reason of the caller's signal. It must be closed.
 *
 * Each wait ends after `limitMs`. After `patienceMs`, it only goes on while the node shows that it is healthy.
 */
export class Attempt<Output extends DescMessage> implements UnaryAttempt<Output> {
  readonly endpoint: string;
  readonly #nodes: Nodes;
  readonly #method: Method<Output>;
  readonly #authorization: Promise<string | undefined> | undefined;
  readonly #forgetSignal: () => void;
  readonly #frames = new FrameDecoder();
  #call: HttpCall | undefined;
  /** The response, once its headers have shown that frames follow. */
  #response: HttpResponse | undefined;
  /** Set once the attempt has been cut short. An `AbortController` for each request would be costly on Node.js. */
  #aborted: { reason: unknown } | undefined;
  #rejectWait: ((reason: unknown) => void) | undefined;
  #isComplete = false;

  /** Without `authorization`, the attempt asks for a token by itself. */
  constructor(
    nodes: Nodes,
    method: Method<Output>,
    signal: AbortSignal | undefined,
    endpoint = nodes.current,
    authorization?: Promise<string | undefined>,
  ) {
    this.endpoint = endpoint;
    this.#nodes = nodes;
    this.#method = method;
    this.#authorization = authorization;
    this.#forgetSignal = onAbort(signal, () => this.#abort(signal?.reason));
  }

  /** Whether the response's headers have come, and have not refused the request. */
  get isAccepted(): boolean {
    return this.#response !== undefined;
  }

  /** Sends a request that has one answer. */
  exchange(request: Uint8Array, limitMs: number, patienceMs = limitMs): Promise<MessageShape<Output>> {
    return this.#within(limitMs, patienceMs, async () => {
      await this.#send(encodeFrame(request), performance.now() + limitMs);
      const answer = await this.#receive();
      if (answer === undefined || (await this.#receive()) !== undefined) throw malformedAnswer("does not have exactly one message");
      return answer;
    });
  }

  /** Sends a body of several frames, whose requests state their own timeouts, and passes each answer on as it arrives. */
  exchangeMany(
    body: Uint8Array<ArrayBuffer>,
    limitMs: number,
    patienceMs: number,
    deliver: (answer: MessageShape<Output>) => void,
  ): Promise<void> {
    return this.#within(limitMs, patienceMs, async () => {
      await this.#send(body, undefined);
      for (let answer = await this.#receive(); answer !== undefined; answer = await this.#receive()) deliver(answer);
    });
  }

  /** Opens a stream. The node gets no deadline, since that would end the stream. */
  open(request: Uint8Array, limitMs: number, patienceMs = limitMs): Promise<void> {
    return this.#within(limitMs, patienceMs, () => this.#send(encodeFrame(request), undefined));
  }

  /** Returns the stream's next message, or nothing if it has ended with OK. */
  next(limitMs: number, patienceMs = limitMs): Promise<MessageShape<Output> | undefined> {
    return this.#within(limitMs, patienceMs, () => this.#receive());
  }

  close(): void {
    this.#forgetSignal();
    if (!this.#isComplete) this.#abort(new Error("the attempt is closed"));
  }

  #abort(reason: unknown): void {
    if (this.#aborted !== undefined) return;
    this.#aborted = { reason };
    this.#rejectWait?.(reason);
    this.#call?.cancel();
  }

  #throwIfAborted(): void {
    if (this.#aborted !== undefined) throw this.#aborted.reason;
  }

  async #within<T>(limitMs: number, patienceMs: number, work: () => Promise<T>): Promise<T> {
    this.#throwIfAborted();
    const giveUp = (waitedMs: number) => this.#abort(this.timedOut(waitedMs));
    const timer = startTimer(limitMs, () => giveUp(limitMs));
    const endWatch = patienceMs < limitMs ? this.#nodes.liveness.watch(this.endpoint, patienceMs, giveUp) : undefined;
    try {
      // The work may not notice an abort, for example while it waits for a token.
      return await new Promise<T>((resolve, reject) => {
        this.#rejectWait = reject;
        work().then(resolve, reject);
      });
    } catch (error) {
      this.#throwIfAborted();
      if (error instanceof FailedAttempt) throw error;
      throw error instanceof CirrusError ? new FailedAttempt(error) : this.#broken(error);
    } finally {
      clearTimeout(timer);
      endWatch?.();
    }
  }

  async #send(body: Uint8Array<ArrayBuffer>, endsAtMs: number | undefined): Promise<void> {
    const headers: Record<string, string> = { "content-type": "application/grpc-web+proto", "x-grpc-web": "1" };
    const authorization = await (this.#authorization ?? this.#nodes.authorization()).catch((cause: unknown) => {
      throw new FailedAttempt(new CirrusError("UNAUTHENTICATED", `cannot get a token: ${describe(cause)}`, { cause }));
    });
    if (authorization !== undefined) headers["authorization"] = authorization;
    if (endsAtMs !== undefined) headers["grpc-timeout"] = `${nodeTimeoutMs(endsAtMs - performance.now())}m`;
    this.#throwIfAborted();

    const path = `/${this.#method.parent.typeName}/${this.#method.name}`;
    this.#call = this.#nodes.post({ endpoint: this.endpoint, path, headers, body });
    const response = await this.#call.response;
    if (response.headers.get("grpc-status")) {
      await skipRest(response);
      this.#complete(response.headers);
    } else if (response.status === 200 && response.headers.get("content-type")?.startsWith("application/grpc-web")) {
      this.#response = response;
    } else {
      throw await errorOfForeignAnswer(this.endpoint, response);
    }
  }

  async #receive(): Promise<MessageShape<Output> | undefined> {
    if (this.#response === undefined || this.#isComplete) return undefined;
    let frame = this.#frames.next();
    while (frame === undefined) {
      const chunk = await this.#response.read();
      if (chunk === undefined) throw new Error("the response is incomplete");
      this.#frames.push(chunk);
      frame = this.#frames.next();
    }
    if ("message" in frame) return fromBinary(this.#method.output, frame.message);

    if (this.#frames.hasUnreadBytes || (await skipRest(this.#response)) > 0) throw malformedAnswer("continues after its trailers");
    this.#complete(frame.trailers);
    return undefined;
  }

  #complete(status: HeaderFields): void {
    this.#isComplete = true;
    const error = errorOfStatus(status);
    if (error !== undefined) throw error;
  }

  /** Returns the failure for a wait of this length that has brought no answer. */
  timedOut(limitMs: number): FailedAttempt {
    const silent = this.#call === undefined ? "the token callback" : this.endpoint;
    const error = new CirrusError("DEADLINE_EXCEEDED", `${silent} did not answer within ${Math.round(limitMs)} ms`);
    return new FailedAttempt(error, this.#call === undefined ? "retry" : this.#adviceWithoutAnswer());
  }

  #broken(cause: unknown): FailedAttempt {
    // A page cannot tell a refusal by CORS from a node that is down.
    const mayBeCors = "origin" in globalThis && origin !== new URL(this.endpoint).origin && this.#response === undefined;
    const hint = mayBeCors ? `. If the node is up, is ${origin} in its http_origins?` : "";
    const error = new CirrusError("UNAVAILABLE", `the connection to ${this.endpoint} failed: ${describe(sourceOf(cause))}${hint}`, { cause });
    return new FailedAttempt(error, this.#adviceWithoutAnswer());
  }

  #adviceWithoutAnswer(): Advice {
    return this.#call?.mayHaveArrived ? "outcome unknown" : "retry elsewhere";
  }
}

/** Reads a body to its end, since its connection is only used again after that. Returns how many bytes were left. */
async function skipRest(response: HttpResponse): Promise<number> {
  let bytes = 0;
  for (;;) {
    const chunk = await response.read();
    if (chunk === undefined) return bytes;
    bytes += chunk.length;
  }
}

/** A little shorter than the limit, so that the node's own error arrives before the client stops waiting. gRPC allows 8 digits. */
export function nodeTimeoutMs(limitMs: number): number {
  return Math.min(Math.max(1, Math.round(limitMs - Math.min(limitMs / 10, 50))), 99_999_999);
}

function describe(cause: unknown): string {
  if (!(cause instanceof Error)) return String(cause);

  // Node.js tries each address of a host, and reports their failures in an error without a message.
  if (cause instanceof AggregateError && cause.message === "") return (cause.errors as unknown[]).map(describe).join("; ");
  return cause.message || cause.name;
}
