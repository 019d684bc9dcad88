import { create } from "@bufbuild/protobuf";
import { type Key, toBytes } from "./bytes.js";
import { Entry } from "./entry.js";
import { KeyValue, ScanRequestSchema } from "./generated/cirrus/v1/key_value_pb.js";
import { toInt64 } from "./integers.js";
import { encodeConsistency, type ReadOptions } from "./options.js";
import type { Nodes } from "./transport/nodes.js";
import { resume } from "./transport/resume.js";

export interface ScanOptions extends ReadOptions {
  prefix?: Key | undefined;
  /** The first key of the range, in byte order. */
  start?: Key | undefined;
  /** The first key after the range. */
  end?: Key | undefined;
  /** The maximum number of entries. */
  limit?: number | undefined;
  /** Leaves the values empty. */
  keysOnly?: boolean | undefined;
}

export async function* scan(nodes: Nodes, options: ScanOptions): AsyncGenerator<Entry, void> {
  // In the protocol, 0 means "no limit".
  if (options.limit === 0) return;
  const rest = create(ScanRequestSchema, {
    prefix: toBytes(options.prefix ?? ""),
    start: toBytes(options.start ?? ""),
    end: toBytes(options.end ?? ""),
    limit: toInt64(options.limit ?? 0),
    keysOnly: options.keysOnly ?? false,
    consistency: encodeConsistency(options),
  });
  for await (const { pairs } of resume(nodes, { method: KeyValue.method.scan, rest: () => rest }, options)) {
    const last = pairs.at(-1);
    // The first possible key after the last one.
    if (last !== undefined) rest.start = Uint8Array.of(...last.key, 0);
    for (const pair of pairs) {
      options.signal?.throwIfAborted();
      yield new Entry(pair);
      if (options.limit !== undefined && --rest.limit === 0n) return;
    }
  }
}
