import { create } from "@bufbuild/protobuf";
import { type Key, toBytes } from "./bytes.js";
import { Entry } from "./entry.js";
import { malformedAnswer } from "./error.js";
import { KeyValue, type ScanRequest, ScanRequestSchema } from "./generated/application/cirrus/v1/key_value_pb.js";
import { toInt64 } from "./integers.js";
import { encodeConsistency, type ReadOptions } from "./options.js";
import type { Nodes } from "./transport/nodes.js";
import { resume } from "./transport/resume.js";

/** The keys that one request counts at most, so that each request ends within the timeout. */
const COUNT_STEP = 10_000n;

export interface KeyRange {
  prefix?: Key | undefined;
  /** The first key of the range, in byte order. */
  start?: Key | undefined;
  /** The first key after the range. */
  end?: Key | undefined;
}

export interface ScanOptions extends KeyRange, ReadOptions {
  /** Returns the same range in descending order, so that `limit` selects the last keys. */
  reverse?: boolean | undefined;
  /** The `cursor` of an earlier page with the same range and direction. */
  cursor?: Key | undefined;
  /** The maximum number of entries. */
  limit?: number | undefined;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
}

export interface Page {
  entries: Entry[];
  /** The first key of the next page. Missing on the last page. */
  cursor: Uint8Array | undefined;
}

export function encodeRange({ prefix, start, end }: KeyRange): Pick<ScanRequest, "prefix" | "start" | "end"> {
  return { prefix: toBytes(prefix ?? ""), start: toBytes(start ?? ""), end: toBytes(end ?? "") };
}

export async function* scan(nodes: Nodes, options: ScanOptions): AsyncGenerator<Entry, void> {
  // In the protocol, 0 means "no limit".
  if (options.limit === 0) return;
  const rest = create(ScanRequestSchema, {
    ...encodeRange(options),
    reverse: options.reverse ?? false,
    limit: toInt64(options.limit ?? 0),
    keysOnly: options.keysOnly ?? false,
    cursor: toBytes(options.cursor ?? ""),
    consistency: encodeConsistency(options),
  });

  for await (const { pairs } of resume(nodes, { method: KeyValue.method.scan, rest: () => rest }, options)) {
    const last = pairs.at(-1);
    if (last !== undefined) continueAfter(rest, last.key);
    for (const pair of pairs) {
      options.signal?.throwIfAborted();
      yield new Entry(pair);
      if (options.limit !== undefined && --rest.limit === 0n) return;
    }
  }
}

export async function scanPage(nodes: Nodes, options: ScanOptions & { limit: number }): Promise<Page> {
  if (!(options.limit > 0)) throw new RangeError(`limit must be above 0, not ${options.limit}`);
  // The cursor is the next page's first key.
  const entries: Entry[] = [];
  for await (const entry of scan(nodes, { ...options, limit: options.limit + 1 })) entries.push(entry);
  return { entries: entries.slice(0, options.limit), cursor: entries[options.limit]?.key };
}

export async function count(nodes: Nodes, options: KeyRange & ReadOptions): Promise<number> {
  const fields = { countOnly: true, keysOnly: true, limit: COUNT_STEP, consistency: encodeConsistency(options) };
  const request = create(ScanRequestSchema, { ...encodeRange(options), ...fields });
  let total = 0;
  do {
    let last;
    for await (const response of resume(nodes, { method: KeyValue.method.scan, rest: () => request }, options)) last = response;
    if (last === undefined) throw malformedAnswer("has no count");
    total += Number(last.count);
    request.cursor = last.cursor;
  } while (request.cursor.length > 0);
  return total;
}

/** Narrows a scan to the keys that follow a key which it has returned. */
function continueAfter(request: ScanRequest, key: Uint8Array): void {
  request.cursor = new Uint8Array();
  // The caller gets the same array, and may change it.
  if (request.reverse) request.end = key.slice();
  else request.start = successor(key);
}

/** Returns the first possible key after this one. */
function successor(key: Uint8Array): Uint8Array {
  return Uint8Array.of(...key, 0);
}
