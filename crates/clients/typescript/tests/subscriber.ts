import { isDeepStrictEqual } from "node:util";
import type { CirrusError, LiveQuery } from "cirrus-db";
import { eventually } from "./eventually.js";

/** Records all that a live query reports. */
export class Subscriber<T> {
  readonly results: T[] = [];
  readonly errors: { error: CirrusError; hasEnded: boolean }[] = [];
  readonly unsubscribe: () => void;

  constructor(query: LiveQuery<T>) {
    this.unsubscribe = query.subscribe(
      (result) => this.results.push(result),
      (error, hasEnded) => this.errors.push({ error, hasEnded }),
    );
  }

  get reasons(): [reason: string | undefined, hasEnded: boolean][] {
    return this.errors.map(({ error, hasEnded }) => [error.reason, hasEnded]);
  }

  async sees(expected: T): Promise<void> {
    await eventually(`the result is ${JSON.stringify(expected)}`, () => {
      const end = this.errors.find(({ hasEnded }) => hasEnded);
      if (end !== undefined) throw end.error;
      return isDeepStrictEqual(this.results.at(-1), expected);
    });
  }
}
