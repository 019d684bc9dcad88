import { create, fromBinary, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { base64Encode } from "@bufbuild/protobuf/wire";
import { CirrusError } from "../error.js";
import { LiveQuerySchema } from "../generated/application/cirrus/v1/live_pb.js";
import { onAbort, untilAborted } from "../transport/waiting.js";
import type { Listener, Result } from "./shared-query.js";
import type { LiveStream } from "./stream.js";

export interface SubscribeOptions {
  /** Ends the subscription. A loop then throws the signal's reason. */
  signal?: AbortSignal | undefined;
}

/**
 * A query whose result stays current. A result is never older than the one before it, and never has half of a transaction, even if nodes
 * fail. Results in between may be left out. All live queries of a client share one connection.
 */
export class LiveQuery<T> implements AsyncIterable<T> {
  /** Two live queries with equal elements here have the same results. Use it as the dependencies of an effect. */
  readonly identity: readonly [client: unknown, query: string, form: string];
  readonly #stream: LiveStream;
  readonly #encoded: Uint8Array;
  readonly #decode: (result: Result) => T;

  /** `form` names what `decode` makes of a result. */
  constructor(stream: LiveStream, query: MessageInitShape<typeof LiveQuerySchema>, form: string, decode: (result: Result) => T) {
    this.#stream = stream;
    this.#encoded = toBinary(LiveQuerySchema, create(LiveQuerySchema, query));
    this.#decode = decode;
    this.identity = [stream, base64Encode(this.#encoded), form];
  }

  /**
   * Calls `onResult` with the result, and again whenever it has changed. Returns the function that unsubscribes.
   *
   * `onError` is called if the query fails, or if no node has served it for as long as the client's timeout. Unless `hasEnded` is true,
   * the subscription goes on, and `onResult` is called as soon as there is a result again.
   *
   * @example
   * const unsubscribe = notes.liveQuery("SELECT text FROM notes").subscribe(showNotes, showError);
   */
  subscribe(onResult: (result: T) => void, onError: (error: CirrusError, hasEnded: boolean) => void, options: SubscribeOptions = {}) {
    const listener: Listener = (outcome) => {
      if ("error" in outcome) {
        if (outcome.hasEnded) forgetSignal();
        return onError(outcome.error, outcome.hasEnded);
      }
      let result: T;
      try {
        result = this.#decode(outcome.result);
      } catch (error) {
        if (!(error instanceof CirrusError)) throw error;
        return onError(error, false);
      }
      onResult(result);
    };
    const unsubscribe = this.#stream.subscribe(this.identity[1], fromBinary(LiveQuerySchema, this.#encoded), listener);
    const forgetSignal = onAbort(options.signal, unsubscribe);
    return (): void => {
      forgetSignal();
      unsubscribe();
    };
  }

  /**
   * Yields the results. A slow loop gets only the latest one. Whatever `subscribe` would pass to `onError` is thrown, and ends the loop.
   *
   * @example
   * for await (const rows of notes.liveQuery("SELECT text FROM notes").results({ signal })) console.log(rows);
   */
  async *results({ signal }: SubscribeOptions = {}): AsyncGenerator<T, void> {
    let latest: { result: T } | { error: CirrusError } | undefined;
    let wake: (() => void) | undefined;
    const receive = (outcome: typeof latest) => {
      latest = outcome;
      wake?.();
    };
    const unsubscribe = this.subscribe(
      (result) => receive({ result }),
      (error) => receive({ error }),
      { signal },
    );
    try {
      for (;;) {
        while (latest === undefined) await untilAborted(new Promise<void>((resolve) => (wake = resolve)), signal);
        signal?.throwIfAborted();
        const outcome = latest;
        latest = undefined;
        if ("error" in outcome) throw outcome.error;
        yield outcome.result;
      }
    } finally {
      unsubscribe();
    }
  }

  [Symbol.asyncIterator](): AsyncGenerator<T, void> {
    return this.results();
  }
}
