import { create, toBinary } from "@bufbuild/protobuf";
import { type CirrusError, errorOfFailure } from "../error.js";
import {
  Live,
  type LiveQuery as QueryMessage,
  SubscribeRequestSchema,
  type SubscribeResponse,
} from "../generated/application/cirrus/v1/live_pb.js";
import { Attempt } from "../transport/attempt.js";
import type { Nodes } from "../transport/nodes.js";
import { Backoff, FailedAttempt } from "../transport/policy.js";
import { endedEarly, withRenewal } from "../transport/resume.js";
import { sleep, startTimer, type Timer } from "../transport/waiting.js";
import { type Listener, SharedQuery } from "./shared-query.js";

/** What one request may have. */
const QUERIES_MAX = 1000;
/** Limits how far the wait for a node's first message grows while none comes in time, as a multiple of the attempt's timeout. */
const PATIENCE_MAX = 8;

/** Carries all live queries of a client on one stream, since a browser allows only six connections to a host. */
export class LiveStream {
  readonly #nodes: Nodes;
  readonly #queries = new Map<string, SharedQuery>();
  /** The queries that the current node says it cannot run. */
  readonly #stalled = new Set<SharedQuery>();
  /** The queries that were last refused for their token, and got another chance with a new one. */
  readonly #renewed = new WeakSet<SharedQuery>();
  readonly #reconnects = new Backoff(20, 5000);
  readonly #moves = new Backoff(250, 30_000);
  #moveTimer: Timer | undefined;
  #running: AbortController | undefined;
  #hasNewQueries = false;
  #isReviewDue = false;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  /** `key` is the same for equal queries. Returns the function that unsubscribes. */
  subscribe(key: string, message: QueryMessage, listener: Listener): () => void {
    const query = this.#queries.get(key) ?? this.#add(key, message);
    query.add(listener);
    return () => {
      query.remove(listener);
      this.#reviewSoon();
    };
  }

  #add(key: string, message: QueryMessage): SharedQuery {
    // A node would refuse the whole stream, and with it the queries that work.
    if (this.#queries.size >= QUERIES_MAX && [...this.#queries.values()].filter((query) => query.isWanted).length >= QUERIES_MAX) {
      throw new RangeError(`a client can have at most ${QUERIES_MAX} different live queries`);
    }
    const query = new SharedQuery(message, this.#nodes.timeoutMs);
    this.#queries.set(key, query);
    this.#hasNewQueries = true;
    this.#reviewSoon();
    return query;
  }

  /** Waits for a microtask, so that a page that subscribes and unsubscribes many times in one go opens one stream at most. */
  #reviewSoon(): void {
    if (this.#isReviewDue) return;
    this.#isReviewDue = true;
    queueMicrotask(() => {
      const unwanted = [...this.#queries].filter(([, query]) => !query.isWanted);
      for (const [key, query] of unwanted) {
        query.forgetOutage();
        this.#queries.delete(key);
      }
      if (this.#hasNewQueries || unwanted.length > 0) this.#restart();
      this.#hasNewQueries = this.#isReviewDue = false;
    });
  }

  #restart(): void {
    this.#running?.abort();
    this.#running = new AbortController();
    const { signal } = this.#running;
    this.#run(signal).catch((error: unknown) => {
      if (error !== signal.reason) throw error;
    });
  }

  async #run(signal: AbortSignal): Promise<void> {
    let patience = 1;
    this.#cancelMove();
    while (this.#queries.size > 0) {
      const queries = [...this.#queries];
      const request = create(SubscribeRequestSchema, { queries: queries.map(([, query]) => query.request) });
      const attempt = new Attempt(this.#nodes, Live.method.subscribe, signal);
      let isEstablished = false;
      try {
        let limitMs = this.#nodes.attemptTimeoutMs * patience;
        await attempt.open(toBinary(SubscribeRequestSchema, request), limitMs);
        while (this.#queries.size > 0) {
          const message = await attempt.next(limitMs);
          signal.throwIfAborted();
          if (message === undefined) throw endedEarly(attempt.endpoint);
          isEstablished = true;
          limitMs = message.nextWithinMs + this.#nodes.attemptTimeoutMs;
          const addressed = queries[message.index];
          if (message.outcome.case !== undefined && addressed !== undefined) this.#receive(...addressed, message, attempt.endpoint);
        }
      } catch (failed) {
        attempt.close();
        signal.throwIfAborted();
        if (!(failed instanceof FailedAttempt)) throw failed;
        patience = failed.isTimeout && !isEstablished ? Math.min(patience * 2, PATIENCE_MAX) : 1;
        this.#fail(isEstablished ? withRenewal(failed) : failed, attempt.endpoint);
        if (this.#queries.size > 0) await sleep(Math.max(this.#reconnects.pauseMs(), failed.requestedPauseMs()), signal);
      } finally {
        attempt.close();
      }
    }
  }

  #receive(key: string, query: SharedQuery, { outcome, digest, hasEnded }: SubscribeResponse, endpoint: string): void {
    if (outcome.case === "failure") {
      const error = errorOfFailure(outcome.value);
      if (hasEnded && error.reason === "UNAUTHENTICATED" && !this.#renewed.has(query)) {
        for (const affected of this.#queries.values()) this.#renewed.add(affected);
        throw new FailedAttempt(error, "retry");
      }
      if (hasEnded) return this.#end(key, query, error);
      if (new FailedAttempt(error).needsAnotherNode) return this.#stall(query, error, endpoint);
      query.update({ error, hasEnded }, digest);
    } else if (outcome.case === "unchanged") {
      query.confirm();
    } else if (outcome.case !== undefined) {
      query.update({ result: outcome }, digest);
    }
    this.#renewed.delete(query);
    this.#reconnects.reset();
    this.#unstall(query);
  }

  /** The stream stays open during the pause before the move: its other queries still work, and the node keeps trying. */
  #stall(query: SharedQuery, error: CirrusError, endpoint: string): void {
    query.interrupt(error);
    this.#stalled.add(query);
    this.#moveTimer ??= startTimer(this.#moves.pauseMs(), () => {
      this.#nodes.leave(endpoint);
      this.#restart();
    });
  }

  #unstall(query: SharedQuery): void {
    if (this.#stalled.delete(query) && this.#stalled.size === 0) this.#cancelMove();
  }

  #cancelMove(): void {
    clearTimeout(this.#moveTimer);
    this.#moveTimer = undefined;
    for (const query of this.#stalled) if (!query.isWanted) this.#stalled.delete(query);
    if (this.#stalled.size === 0) this.#moves.reset();
  }

  #fail(failed: FailedAttempt, endpoint: string): void {
    this.#cancelMove();
    if (failed.needsAnotherNode) this.#nodes.leave(endpoint);
    // The function for the token often needs the network, so that its failure passes like that of a connection.
    const lacksToken = failed.error.code === "UNAUTHENTICATED" && failed.error.cause !== undefined;
    for (const [key, query] of [...this.#queries]) {
      if (failed.advice === "fix the request" && !lacksToken) this.#end(key, query, failed.error);
      else query.interrupt(failed.error);
    }
  }

  #end(key: string, query: SharedQuery, error: CirrusError): void {
    // First, so that a listener that subscribes again gets a new query.
    if (this.#queries.get(key) === query) this.#queries.delete(key);
    this.#unstall(query);
    query.end(error);
  }
}
