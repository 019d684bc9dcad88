// The types and the concurrency of `callMany`.
import type { Key } from "./bytes.js";
import type { Consistency } from "./options.js";
import type { Keys, ResultOptions, Signature } from "./procedures.js";

/** One call of `callMany`: what `call` takes, by name. */
export type Call<Procedures extends Record<keyof Procedures, Signature>> = {
  [Name in keyof Procedures & string]: { procedure: Name } & CallDetails<Procedures[Name]>;
}[keyof Procedures & string];

type CallDetails<Called extends Signature> = ResultOptions & {
  keys: Keys<Called>;
  /** Only for a procedure that is declared read-only. */
  consistency?: (true extends Called["readOnly"] ? Consistency : never) | undefined;
} & ([] extends Called["args"] ? { args?: Readonly<Called["args"]> } : { args: Readonly<Called["args"]> });

/** A call of any procedure. */
export interface UncheckedCall extends ResultOptions {
  procedure: string;
  keys: Key | readonly Key[];
  args?: Signature["args"] | undefined;
  consistency?: Consistency | undefined;
}

/** The outcome of each call, in the form of `Promise.allSettled`. */
export type Outcomes<Procedures extends Record<keyof Procedures, Signature>, Calls extends readonly { procedure: keyof Procedures }[]> = {
  -readonly [Index in keyof Calls]: PromiseSettledResult<Procedures[Calls[Index]["procedure"]]["result"]>;
};

/** Like `Promise.allSettled(items.map(run))`, but runs at most `concurrency` items at a time. */
export async function settleAll<Item, Result>(
  items: readonly Item[],
  concurrency: number,
  run: (item: Item) => Promise<Result>,
): Promise<PromiseSettledResult<Result>[]> {
  const outcomes = new Array<PromiseSettledResult<Result>>(items.length);
  // All workers draw from this one iterator.
  const remaining = items.entries();

  async function work(): Promise<void> {
    for (const [index, item] of remaining) {
      try {
        outcomes[index] = { status: "fulfilled", value: await run(item) };
      } catch (reason) {
        outcomes[index] = { status: "rejected", reason };
      }
    }
  }

  await Promise.all(Array.from({ length: Math.min(concurrency, items.length) }, work));
  return outcomes;
}
