import { base64Encode } from "@bufbuild/protobuf/wire";
import type { CirrusError } from "../error.js";
import type { LiveQuery as QueryMessage, SubscribeResponse } from "../generated/application/cirrus/v1/live_pb.js";
import { startTimer, type Timer } from "../transport/waiting.js";

export type Result = Extract<SubscribeResponse["outcome"], { case: "sql" | "call" }>;
export type Outcome = { result: Result } | { error: CirrusError; hasEnded: boolean };
export type Listener = (outcome: Outcome) => void;

/** What all subscribers to equal queries share: the latest outcome, and whether the cluster is serving the query. */
export class SharedQuery {
  readonly #query: QueryMessage;
  readonly #patienceMs: number;
  /** Each listener, with the outcome that it was told last. */
  readonly #listeners = new Map<Listener, Outcome | undefined>();
  /** The latest outcome that a node has sent. */
  #known: { outcome: Outcome; digest: Uint8Array } | undefined;
  /** What the listeners should know: the known outcome, or an error that has replaced it. */
  #shown: Outcome | undefined;
  #outage: { error: CirrusError; timer: Timer } | undefined;

  constructor(query: QueryMessage, patienceMs: number) {
    this.#query = query;
    this.#patienceMs = patienceMs;
  }

  get request(): QueryMessage {
    return { ...this.#query, knownDigest: this.#known?.digest ?? new Uint8Array() };
  }

  get isWanted(): boolean {
    return this.#listeners.size > 0;
  }

  add(listener: Listener): void {
    this.#listeners.set(listener, undefined);
    // Not at once, since the subscriber cannot unsubscribe before `subscribe` has returned.
    queueMicrotask(() => this.#tell(listener));
  }

  remove(listener: Listener): void {
    this.#listeners.delete(listener);
  }

  update(outcome: Outcome, digest: Uint8Array): void {
    const isKnown = digest.length > 0 && this.#known !== undefined && base64Encode(digest) === base64Encode(this.#known.digest);
    if (!isKnown) this.#known = { outcome, digest };
    this.confirm();
  }

  /** Takes note that the known outcome still holds. */
  confirm(): void {
    this.forgetOutage();
    this.#show(this.#known?.outcome);
  }

  /** Takes note that the query is not being served. The listeners learn of it only if that lasts longer than a failover should. */
  interrupt(error: CirrusError): void {
    const outage = (this.#outage ??= {
      error,
      timer: startTimer(this.#patienceMs, () => this.#show({ error: outage.error, hasEnded: false })),
    });
    outage.error = error;
  }

  end(error: CirrusError): void {
    this.forgetOutage();
    this.#show({ error, hasEnded: true });
    this.#listeners.clear();
  }

  forgetOutage(): void {
    clearTimeout(this.#outage?.timer);
    this.#outage = undefined;
  }

  #show(outcome: Outcome | undefined): void {
    this.#shown = outcome;
    for (const listener of [...this.#listeners.keys()]) this.#tell(listener);
  }

  #tell(listener: Listener): void {
    if (this.#shown === undefined || !this.#listeners.has(listener) || this.#listeners.get(listener) === this.#shown) return;
    this.#listeners.set(listener, this.#shown);
    try {
      listener(this.#shown);
    } catch (error) {
      // As with an event listener, the error is reported as uncaught, and the other listeners go on.
      queueMicrotask(() => {
        throw error;
      });
    }
  }
}
