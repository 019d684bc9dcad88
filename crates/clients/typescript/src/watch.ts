import { create } from "@bufbuild/protobuf";
import { Entry } from "./entry.js";
import { malformedAnswer } from "./error.js";
import type { Change, ChangedKey } from "./generated/application/cirrus/v1/changes_pb.js";
import { KeyValue, WatchRequestSchema, type WatchResponse } from "./generated/application/cirrus/v1/key_value_pb.js";
import type { RequestOptions } from "./options.js";
import type { Nodes } from "./transport/nodes.js";
import { resume } from "./transport/resume.js";
import { onAbort } from "./transport/waiting.js";

/** A node with many watchers sends a message only every 30 s. */
const SILENCE_MAX_MS = 45_000;

export interface WatchOptions extends RequestOptions {
  /** The `position` of an earlier watch with the same prefix or key. Without it, the watch begins now. */
  position?: string | undefined;
}

type Watched = { prefix: Uint8Array } | { key: Uint8Array };

export type WatchEvent = { type: "put"; key: Uint8Array; entry: Entry } | { type: "delete"; key: Uint8Array };

/** The changes of some keys, each once, even if nodes fail. It holds a connection until it is closed, or until a loop over it ends. */
export class Watch implements AsyncIterable<WatchEvent[]> {
  readonly #messages: AsyncGenerator<WatchResponse, void>;
  readonly #controller = new AbortController();
  readonly #forgetSignal: () => void;
  #position: string;
  #isClosed = false;

  private constructor(nodes: Nodes, watched: Watched, { position = "", signal, timeoutMs }: WatchOptions) {
    this.#position = position;
    this.#forgetSignal = onAbort(signal, () => this.#controller.abort(signal?.reason));
    const rest = () => create(WatchRequestSchema, { ...watched, position: this.#position });
    const stream = { method: KeyValue.method.watch, rest, silenceMaxMs: SILENCE_MAX_MS };
    this.#messages = resume(nodes, stream, { signal: this.#controller.signal, timeoutMs });
  }

  static async open(nodes: Nodes, watched: Watched, options: WatchOptions): Promise<Watch> {
    const watch = new Watch(nodes, watched, options);
    try {
      // The first message never has changes. It shows that the stream is established.
      await watch.#receive();
      return watch;
    } catch (error) {
      watch.close();
      throw error;
    }
  }

  /** The position after the events that were last yielded. Store it to continue there after a restart. */
  get position(): string {
    return this.#position;
  }

  /** Ends the watch, and a loop over it. */
  close(): void {
    this.#isClosed = true;
    this.#forgetSignal();
    this.#controller.abort();
  }

  /** Yields lists of events. What one command has changed in one shard is in one list. */
  async *[Symbol.asyncIterator](): AsyncGenerator<WatchEvent[], void> {
    try {
      while (!this.#isClosed) {
        const events = await this.#receive();
        if (events.length > 0) yield events;
      }
    } catch (error) {
      if (!this.#isClosed) throw error;
    } finally {
      this.close();
    }
  }

  async #receive(): Promise<WatchEvent[]> {
    // A large change comes in parts. A resumed stream begins with a message without changes, and then repeats all parts.
    let changes: Change[] = [];
    for (;;) {
      const { value: message } = await this.#messages.next();
      if (!message) throw malformedAnswer("ended the watch unexpectedly");
      changes = message.changes.length === 0 ? [] : [...changes, ...message.changes];
      if (changes.at(-1)?.isIncomplete) continue;

      this.#position = message.position;
      return changes.flatMap((change) => change.keys.map(decodeEvent));
    }
  }
}

function decodeEvent({ pair, removed }: ChangedKey): WatchEvent {
  if (pair === undefined) throw malformedAnswer("lacks the key of a change");
  return removed ? { type: "delete", key: pair.key } : { type: "put", key: pair.key, entry: new Entry(pair) };
}
