import { toText } from "./bytes.js";
import type { KeyValuePair } from "./generated/cirrus/v1/common_pb.js";

/** A key with its value. */
export class Entry {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  /** Identifies this state of the key, for a condition. Versions stay below 2^53. */
  readonly version: number;
  /** In Unix milliseconds. Missing if the value never expires. */
  readonly expiresAtMs: number | undefined;
  readonly flags: number;

  constructor(pair: Omit<KeyValuePair, "$typeName">) {
    this.key = pair.key;
    this.value = pair.value;
    this.version = Number(pair.version);
    this.expiresAtMs = Number(pair.expiresAtMs) || undefined;
    this.flags = pair.flags;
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
