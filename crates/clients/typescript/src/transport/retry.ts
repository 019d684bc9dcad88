import { type CirrusError, withOutcome } from "../error.js";
import type { RequestOptions } from "../options.js";
import type { Nodes } from "./nodes.js";
import { Backoff, FailedAttempt } from "./policy.js";
import { sleep } from "./waiting.js";

/** An attempt with less time would probably run out of it, and hide why the previous one failed. */
const ATTEMPT_MIN_MS = 10;

/** The state of one request's attempts. Its timeout begins when it is created. */
export class Retry {
  /** Whether some attempt may have taken effect. That remains so even if a later one is refused. */
  outcomeUnknown = false;
  readonly #nodes: Nodes;
  readonly #signal: AbortSignal | undefined;
  readonly #mutates: boolean;
  readonly #deadlineMs: number;
  readonly #backoff = new Backoff(10, 250);
  #attemptTimeoutMs: number;
  /** The failure of the previous attempt, unless its time ran out. */
  #refusal: CirrusError | undefined;

  constructor(nodes: Nodes, options: RequestOptions, mutates: boolean) {
    this.#nodes = nodes;
    this.#signal = options.signal;
    this.#mutates = mutates;
    this.#deadlineMs = performance.now() + (options.timeoutMs ?? nodes.timeoutMs);
    this.#attemptTimeoutMs = nodes.attemptTimeoutMs;
  }

  get remainingMs(): number {
    return Math.max(0, this.#deadlineMs - performance.now());
  }

  get attemptLimitMs(): number {
    return Math.min(this.#attemptTimeoutMs, this.remainingMs);
  }

  /** Takes what an attempt has thrown. Returns when the next attempt is due, or throws the error for the caller. */
  async recover(endpoint: string, failed: unknown): Promise<void> {
    if (!(failed instanceof FailedAttempt)) throw failed;
    this.outcomeUnknown ||= this.#mutates && failed.mayHaveTakenEffect;
    if (failed.needsAnotherNode) this.#nodes.leave(endpoint);
    const pauseMs = Math.max(this.#backoff.pauseMs(), failed.error.retryAfterMs);
    if (!failed.isRetried || pauseMs + ATTEMPT_MIN_MS >= this.remainingMs) {
      // The last attempt gets what is left of the time, which may be very little. That it ran out says less than the refusal.
      const error = (failed.isRetried && failed.isTimeout && this.#refusal) || failed.error;
      throw withOutcome(error, this.outcomeUnknown);
    }
    this.#refusal = failed.isTimeout ? undefined : failed.error;
    // Otherwise a large value on a slow network would be cut off every time.
    if (failed.isTimeout) this.#attemptTimeoutMs *= 2;
    await sleep(pauseMs, this.#signal);
  }
}
