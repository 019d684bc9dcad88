import { type CirrusError, withOutcome } from "../error.js";
import type { RequestOptions } from "../options.js";
import type { Nodes } from "./nodes.js";
import { Backoff, FailedAttempt } from "./policy.js";
import { sleep } from "./waiting.js";

/** An attempt with less time would probably run out of it, and hide why the previous one failed. */
const ATTEMPT_MIN_MS = 10;
/** A node gives up a moment before its client. Another attempt in the time that is left would only begin the same work again. */
const LAST_MOMENT_MS = 100;

/** The state of one request's attempts. Its timeout begins when it is created. */
export class Retry {
  /** Whether some attempt may have taken effect. That remains so even if a later one is refused. */
  outcomeUnknown = false;
  readonly #nodes: Nodes;
  readonly #signal: AbortSignal | undefined;
  readonly #mutates: boolean;
  readonly #deadlineMs: number;
  readonly #backoff = new Backoff(10, 250);
  #patienceMs: number;
  /** The failure of the previous attempt, unless its time ran out. */
  #refusal: CirrusError | undefined;

  constructor(nodes: Nodes, options: RequestOptions, mutates: boolean) {
    this.#nodes = nodes;
    this.#signal = options.signal;
    this.#mutates = mutates;
    this.#deadlineMs = performance.now() + (options.timeoutMs ?? nodes.timeoutMs);
    this.#patienceMs = nodes.attemptTimeoutMs;
  }

  get remainingMs(): number {
    return Math.max(0, this.#deadlineMs - performance.now());
  }

  /** How long the next attempt waits for a node that does not show that it is healthy. */
  get patienceMs(): number {
    return this.#patienceMs;
  }

  /** Takes what an attempt has thrown. Returns when the next attempt is due, or throws the error for the caller. */
  async recover(endpoint: string, failed: unknown): Promise<void> {
    if (!(failed instanceof FailedAttempt)) throw failed;
    this.outcomeUnknown ||= this.#mutates && failed.mayHaveTakenEffect;
    if (failed.needsAnotherNode) this.#nodes.leave(endpoint);
    if (failed.isOverload) this.#nodes.retryBudget.noteRefusal();

    const pauseMs = Math.max(this.#backoff.pauseMs(), failed.requestedPauseMs());
    // To learn an unknown outcome, even a long pause is worth it.
    const isRetried = failed.isRetried || (failed.isOverload && this.outcomeUnknown);
    const neededMs = pauseMs + (failed.isTimeout ? LAST_MOMENT_MS : ATTEMPT_MIN_MS);
    if (!isRetried || neededMs >= this.remainingMs) {
      // The last attempt gets what is left of the time, which may be very little. That it ran out says less than the refusal.
      const error = (failed.isRetried && failed.isTimeout && this.#refusal) || failed.error;
      throw withOutcome(error, this.outcomeUnknown);
    }
    this.#refusal = failed.isTimeout ? undefined : failed.error;
    // A slow request must get through even if no node is ready, or if a large value on a slow network holds up the question.
    if (failed.isTimeout) this.#patienceMs *= 2;
    await sleep(pauseMs, this.#signal);
    if (!(await this.#waitForBudget(failed))) throw withOutcome(failed.error, this.outcomeUnknown);
  }

  /** Waits until the budget allows another attempt, and returns whether it does. */
  async #waitForBudget(failed: FailedAttempt): Promise<boolean> {
    // A failover must stay invisible, and a write that may have taken effect must find out.
    if (!failed.isOverload || this.outcomeUnknown) return true;
    // An attempt just before the deadline would only add work whose answer comes too late.
    return this.#nodes.retryBudget.acquire(this.remainingMs / 2, this.#signal);
  }
}
