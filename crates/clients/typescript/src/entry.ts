import { toText } from "./bytes.js";
import type { KeyValuePair } from "./generated/application/cirrus/v1/common_pb.js";
import type { GetResponse } from "./generated/application/cirrus/v1/key_value_pb.js";

const VALUE_TYPES = ["string", "list", "hash", "set", "zset", "stream"] as const;

/** A key with its value. */
export class Entry {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  /** Identifies this state of the key, for a condition. Versions stay below 2^53. */
  readonly version: number;
  /** In Unix milliseconds. Missing if the value never expires. */
  readonly expiresAtMs: number | undefined;
  readonly flags: number;
  /** Scans and watchers also see Redis's collections, whose `value` is empty. */
  readonly valueType: (typeof VALUE_TYPES)[number];

  constructor(pair: Omit<KeyValuePair, "$typeName" | "valueType" | "isCacheItem"> & Partial<Pick<KeyValuePair, "valueType">>) {
    this.key = pair.key;
    this.value = pair.value;
    this.version = Number(pair.version);
    this.expiresAtMs = Number(pair.expiresAtMs) || undefined;
    this.flags = pair.flags;
    this.valueType = VALUE_TYPES[pair.valueType ?? 0];
  }

  /** Throws a `TypeError` if the key is not UTF-8. */
  get keyText(): string {
    return toText(this.key);
  }

  /** Throws a `TypeError` if the value is not UTF-8. */
  get valueText(): string {
    return toText(this.value);
  }
}

export function entryOf(key: Uint8Array, answer: GetResponse): Entry | undefined {
  // Spreading the answer into an object with one more field is slow in V8.
  const { found, value, version, expiresAtMs, flags } = answer;
  return found ? new Entry({ key, value, version, expiresAtMs, flags }) : undefined;
}
