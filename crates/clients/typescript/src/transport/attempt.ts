import { type DescMessage, type DescMethod, fromBinary, type MessageShape } from "@bufbuild/protobuf";
import { CirrusError, malformedAnswer } from "../error.js";
import { encodeFrame, FrameReader } from "./frames.js";
import type { Nodes } from "./nodes.js";
import { FailedAttempt } from "./policy.js";
import { errorOfForeignAnswer, errorOfStatus } from "./status.js";
import { onAbort, startTimer, untilAborted } from "./waiting.js";

/** Node.js says with these codes that there never was a connection. Browsers do not tell. */
const NEVER_SENT = new Set<unknown>(["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"]);

export type Method<Output extends DescMessage> = Pick<DescMethod, "name" | "parent"> & { output: Output };

/**
 * One request to one node. Its methods throw a `FailedAttempt`, or the reason of the caller's signal. It must be closed.
 *
 * Each wait ends after `limitMs`. After `patienceMs`, it only goes on while the node shows that it is healthy.
 */
export class Attempt<Output extends DescMessage> {
  readonly endpoint: string;
  readonly #nodes: Nodes;
  readonly #method: Method<Output>;
  readonly #controller = new AbortController();
  readonly #forgetSignal: () => void;
  #frames: FrameReader | undefined;
  #isSent = false;
  #isComplete = false;

  constructor(nodes: Nodes, method: Method<Output>, signal: AbortSignal | undefined, endpoint = nodes.current) {
    this.endpoint = endpoint;
    this.#nodes = nodes;
    this.#method = method;
    this.#forgetSignal = onAbort(signal, () => this.#controller.abort(signal?.reason));
  }

  /** Sends a request that has one answer. */
  exchange(request: Uint8Array, limitMs: number, patienceMs = limitMs): Promise<MessageShape<Output>> {
    return this.#within(limitMs, patienceMs, async () => {
      await this.#send(request, performance.now() + limitMs);
      const answer = await this.#receive();
      if (answer === undefined || (await this.#receive()) !== undefined) throw malformedAnswer("does not have exactly one message");
      return answer;
    });
  }

  /** Opens a stream. The node gets no deadline, since that would end the stream. */
  open(request: Uint8Array, limitMs: number, patienceMs = limitMs): Promise<void> {
    return this.#within(limitMs, patienceMs, () => this.#send(request, undefined));
  }

  /** Returns the stream's next message, or nothing if it has ended with OK. */
  next(limitMs: number, patienceMs = limitMs): Promise<MessageShape<Output> | undefined> {
    return this.#within(limitMs, patienceMs, () => this.#receive());
  }

  close(): void {
    this.#forgetSignal();
    if (!this.#isComplete) this.#controller.abort();
  }

  async #within<T>(limitMs: number, patienceMs: number, work: () => Promise<T>): Promise<T> {
    const { signal } = this.#controller;
    signal.throwIfAborted();
    const timer = startTimer(limitMs, () => this.#controller.abort(this.#timedOut(limitMs)));
    const watching = patienceMs < limitMs ? this.#watchNode(patienceMs) : undefined;
    try {
      return await untilAborted(work(), signal);
    } catch (error) {
      signal.throwIfAborted();
      if (error instanceof FailedAttempt) throw error;
      throw error instanceof CirrusError ? new FailedAttempt(error) : this.#broken(error);
    } finally {
      clearTimeout(timer);
      // Without a reason, each request would pay for the stack trace of a new error.
      watching?.abort("ended");
    }
  }

  /** Ends the attempt if its node is lost, until the returned controller is aborted. */
  #watchNode(patienceMs: number): AbortController {
    const watching = new AbortController();
    const beganMs = performance.now();
    this.#nodes.liveness.untilLost(this.endpoint, patienceMs, watching.signal).then(
      () => {
        if (!watching.signal.aborted) this.#controller.abort(this.#timedOut(performance.now() - beganMs));
      },
      // The wait has ended first.
      () => {},
    );
    return watching;
  }

  async #send(request: Uint8Array, endsAtMs: number | undefined): Promise<void> {
    const headers: Record<string, string> = { "content-type": "application/grpc-web+proto", "x-grpc-web": "1" };
    const authorization = await this.#nodes.authorization().catch((cause: unknown) => {
      throw new FailedAttempt(new CirrusError("UNAUTHENTICATED", `there is no token: ${describe(cause)}`, { cause }));
    });
    if (authorization !== undefined) headers["authorization"] = authorization;
    if (endsAtMs !== undefined) headers["grpc-timeout"] = deadlineHeader(endsAtMs - performance.now());
    const { signal } = this.#controller;
    signal.throwIfAborted();
    this.#isSent = true;
    const url = `${this.endpoint}/${this.#method.parent.typeName}/${this.#method.name}`;
    const response = await this.#nodes.fetch(url, { method: "POST", headers, body: encodeFrame(request), signal });
    if (response.headers.has("grpc-status")) {
      await response.arrayBuffer();
      this.#complete(response.headers);
    } else if (response.ok && response.body && response.headers.get("content-type")?.startsWith("application/grpc-web")) {
      this.#frames = new FrameReader(response.body);
    } else {
      throw await errorOfForeignAnswer(this.endpoint, response);
    }
  }

  async #receive(): Promise<MessageShape<Output> | undefined> {
    if (this.#frames === undefined || this.#isComplete) return undefined;
    const frame = await this.#frames.next();
    if (frame === undefined) throw new Error("the answer is incomplete");
    if ("message" in frame) return fromBinary(this.#method.output, frame.message);
    // A connection is only used again if its body has been read to the end.
    if ((await this.#frames.next()) !== undefined) throw malformedAnswer("goes on after its trailers");
    this.#complete(frame.trailers);
    return undefined;
  }

  #complete(status: Headers): void {
    this.#isComplete = true;
    const error = errorOfStatus(status);
    if (error !== undefined) throw error;
  }

  #timedOut(limitMs: number): FailedAttempt {
    const silent = this.#isSent ? this.endpoint : "the function for the token";
    const error = new CirrusError("DEADLINE_EXCEEDED", `${silent} did not answer within ${Math.round(limitMs)} ms`);
    return new FailedAttempt(error, this.#isSent ? "outcome unknown" : "retry");
  }

  #broken(cause: unknown): FailedAttempt {
    const source = cause instanceof Error && cause.cause instanceof Error ? cause.cause : cause;
    const wasNeverSent = source instanceof Error && "code" in source && NEVER_SENT.has(source.code);
    // A page cannot tell a refusal by CORS from a node that is down.
    const mayBeCors = "origin" in globalThis && origin !== new URL(this.endpoint).origin && this.#frames === undefined;
    const hint = mayBeCors ? `. If the node is up, is ${origin} in its http_origins?` : "";
    const error = new CirrusError("UNAVAILABLE", `the connection to ${this.endpoint} failed: ${describe(source)}${hint}`, { cause });
    return new FailedAttempt(error, wasNeverSent ? "retry elsewhere" : "outcome unknown");
  }
}

/** A little shorter than the limit, so that the node's own error arrives before the client stops waiting. gRPC allows 8 digits. */
function deadlineHeader(limitMs: number): string {
  return `${Math.min(Math.max(1, Math.round(limitMs - Math.min(limitMs / 10, 50))), 99_999_999)}m`;
}

function describe(cause: unknown): string {
  return cause instanceof Error ? cause.message || cause.name : String(cause);
}
