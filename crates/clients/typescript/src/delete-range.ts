import { CirrusError } from "./error.js";
import { KeyValue } from "./generated/application/cirrus/v1/key_value_pb.js";
import type { RequestOptions } from "./options.js";
import type { RawClient } from "./raw.js";
import { encodeRange, type KeyRange } from "./scan.js";

/** The timeout applies to each step. */
export interface DeleteRangeOptions extends KeyRange, RequestOptions {
  /** Confirms a range that has neither a prefix nor both bounds. Alone, `all` deletes every key. */
  all?: boolean | undefined;
  /** Called after each step, with the number of keys that are gone so far. */
  progress?: ((deleted: number) => void) | undefined;
}

export async function deleteRange(raw: RawClient, options: DeleteRangeOptions): Promise<number> {
  if (options.prefix?.length && (options.start ?? options.end) !== undefined) throw new TypeError("pass a prefix or bounds, not both");
  const range = { ...encodeRange(options), all: options.all ?? false };
  let cursor: Uint8Array = new Uint8Array();
  let deleted = 0;
  do {
    try {
      const step = await raw.send(KeyValue.method.deleteRange, { ...range, cursor }, options);
      deleted += Number(step.deleted);
      cursor = step.cursor;
    } catch (error) {
      throw withProgress(error, deleted);
    }
    options.progress?.(deleted);
  } while (cursor.length > 0);
  return deleted;
}

/** Without this, the error of one step would suggest that nothing was deleted. */
function withProgress(error: unknown, deleted: number): unknown {
  if (deleted === 0 || !(error instanceof CirrusError)) return error;
  const keys = deleted === 1 ? "1 key" : `${deleted} keys`;
  const message = `${error.message}; earlier steps have deleted ${keys}, so repeat the deletion to finish it`;
  return new CirrusError(error.code, message, { ...error, cause: error.cause });
}
