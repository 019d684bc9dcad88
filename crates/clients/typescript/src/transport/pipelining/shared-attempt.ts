import type { DescField, DescMessage, Message, MessageShape } from "@bufbuild/protobuf";
import { CirrusError } from "../../error.js";
import { Attempt, type Method, type UnaryAttempt } from "../attempt.js";
import type { Nodes } from "../nodes.js";
import { FailedAttempt } from "../policy.js";
import { onAbort, startTimer, type Timer } from "../waiting.js";
import type { Dispatcher } from "./dispatcher.js";
import type { Pipeline } from "./pipeline.js";

/** What an attempt gets instead of an answer if it has to send its request as a plain call. */
const ALONE = Symbol("alone");

/**
 * One attempt of a request that may share a pipeline with others. It gets its token, waits in the dispatcher's queue, and then travels in
 * a pipeline or alone. Like an `Attempt`, it throws a `FailedAttempt` or the reason of the caller's signal, and must be closed.
 */
export class SharedAttempt<Output extends DescMessage = DescMessage> implements UnaryAttempt<Output> {
  /** The dispatcher chooses the node anew when the request leaves the queue. */
  endpoint: string;
  readonly field: DescField;
  readonly request: Uint8Array;
  authorization: string | undefined;
  patienceMs = Infinity;
  /** On the clock of `performance.now()`. */
  endsAtMs = Infinity;
  /** Set once the request travels in a pipeline. */
  pipeline: Pipeline | undefined;

  readonly #nodes: Nodes;
  readonly #dispatcher: Dispatcher;
  readonly #method: Method<Output>;
  readonly #signal: AbortSignal | undefined;
  readonly #outcome = Promise.withResolvers<Message | typeof ALONE>();
  #stage: "getting a token" | "dispatching" | "settled" = "getting a token";
  #timer: Timer | undefined;
  #forgetSignal: (() => void) | undefined;
  #plain: Attempt<Output> | undefined;

  constructor(nodes: Nodes, dispatcher: Dispatcher, method: Method<Output>, field: DescField, request: Uint8Array, signal?: AbortSignal) {
    this.endpoint = nodes.current;
    this.field = field;
    this.request = request;
    this.#nodes = nodes;
    this.#dispatcher = dispatcher;
    this.#method = method;
    this.#signal = signal;
  }

  async exchange(request: Uint8Array, limitMs: number, patienceMs: number): Promise<MessageShape<Output>> {
    this.#signal?.throwIfAborted();
    this.patienceMs = patienceMs;
    this.endsAtMs = performance.now() + limitMs;
    this.#timer = startTimer(limitMs, () => this.#giveUp(this.#timedOut(limitMs)));
    if (this.#signal !== undefined) this.#forgetSignal = onAbort(this.#signal, () => this.#giveUp(this.#signal?.reason));

    // The callback for tokens and a plain call both run in the caller's async context, which may decide on the token and the trace.
    const authorization = this.#nodes.authorization();
    authorization.then(
      (header) => this.#enqueue(header),
      // The plain call reports this error.
      () => this.sendAlone(),
    );
    const outcome = await this.#outcome.promise;
    if (outcome !== ALONE) return outcome as MessageShape<Output>;

    this.#plain = new Attempt(this.#nodes, this.#method, this.#signal, this.endpoint, authorization);
    return await this.#plain.exchange(request, Math.max(0, this.endsAtMs - performance.now()), patienceMs);
  }

  close(): void {
    this.#plain?.close();
    this.#dispatcher.forget(this);
  }

  get isSettled(): boolean {
    return this.#stage === "settled";
  }

  answer(response: Message): void {
    if (this.#settle()) this.#outcome.resolve(response);
  }

  fail(reason: unknown): void {
    if (this.#settle()) this.#outcome.reject(reason);
  }

  /** Only for a request that no pipeline can have run. */
  sendAlone(): void {
    if (this.#settle()) this.#outcome.resolve(ALONE);
  }

  #enqueue(authorization: string | undefined): void {
    if (this.isSettled) return;
    this.authorization = authorization;
    this.#stage = "dispatching";
    this.#dispatcher.enqueue(this);
  }

  #giveUp(reason: unknown): void {
    this.fail(reason);
    this.pipeline?.abandon(this);
  }

  /** Returns whether this is the attempt's first outcome. */
  #settle(): boolean {
    if (this.isSettled) return false;
    this.#stage = "settled";
    clearTimeout(this.#timer);
    this.#forgetSignal?.();
    return true;
  }

  #timedOut(limitMs: number): FailedAttempt {
    if (this.pipeline !== undefined) return this.pipeline.timedOut(limitMs);

    const problem = this.#stage === "getting a token" ? "the token callback did not answer" : "the client could not send the request";
    return new FailedAttempt(new CirrusError("DEADLINE_EXCEEDED", `${problem} within ${Math.round(limitMs)} ms`), "retry");
  }
}
