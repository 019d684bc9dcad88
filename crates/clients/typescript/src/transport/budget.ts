import { onAbort, sleep } from "./waiting.js";

const TOKENS_MAX = 100;
/** Without tokens, one retry is allowed in this time, so that a client notices a recovery. */
const FREE_RETRY_INTERVAL_MS = 100;
/** Further requests do not wait for a token, and are not retried. */
const WAITERS_MAX = 4096;
const POLL_INTERVAL_MS = 5;

/**
 * Limits the retries that all requests of one client send to an overloaded cluster, as in the Rust client. A success earns a token. A
 * refusal costs one, and so does a retry. A request that finds no token waits for one, so a burst gets through at the pace of the answers.
 */
export class RetryBudget {
  #tokens = TOKENS_MAX;
  #nextFreeRetryMs = 0;
  /** In the order of their arrival. Aborting one ends its wait. */
  readonly #waiters = new Set<AbortController>();
  #isServing = false;

  noteSuccess(): void {
    this.#tokens = Math.min(this.#tokens + 1, TOKENS_MAX);
  }

  noteRefusal(): void {
    this.#tokens = Math.max(this.#tokens - 1, 0);
  }

  /** Waits until a retry is allowed, but no longer than the limit. Returns whether it is, or throws the reason of the signal. */
  async acquire(limitMs: number, signal: AbortSignal | undefined): Promise<boolean> {
    if (this.#waiters.size >= WAITERS_MAX) return false;
    const waiter = new AbortController();
    const forgetSignal = onAbort(signal, () => waiter.abort());
    this.#waiters.add(waiter);
    void this.#serve();

    await sleep(limitMs, waiter.signal).catch(() => {});
    forgetSignal();
    const isStillWaiting = this.#waiters.delete(waiter);
    signal?.throwIfAborted();
    return !isStillWaiting;
  }

  /** Gives each waiter its turn, and removes it from the queue. */
  async #serve(): Promise<void> {
    if (this.#isServing) return;
    this.#isServing = true;
    for (const waiter of this.#waiters) {
      while (this.#waiters.has(waiter) && !this.#allowsRetry()) await sleep(POLL_INTERVAL_MS, undefined);
      if (!this.#waiters.delete(waiter)) continue;
      this.#spend();
      waiter.abort();
    }
    this.#isServing = false;
  }

  #allowsRetry(): boolean {
    return this.#tokens > 0 || this.#nextFreeRetryMs <= performance.now();
  }

  #spend(): void {
    if (this.#tokens > 0) this.#tokens--;
    else this.#nextFreeRetryMs = performance.now() + FREE_RETRY_INTERVAL_MS;
  }
}
