/** Bytes, or a text that stands for its UTF-8. */
export type Bytes = string | Uint8Array;

/** A key: 1 byte to 4 KiB, unless the cluster has another limit. */
export type Key = Bytes;

const encoder = new TextEncoder();
// By default, a decoder drops a byte order mark, so that a value would not come back as it was stored.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function toBytes(value: Bytes): Uint8Array {
  if (typeof value === "string") return encoder.encode(value);
  if (value instanceof Uint8Array) return value;
  throw new TypeError(`expected a string or a Uint8Array, not ${typeof value}`);
}

/** Throws a `TypeError` if the bytes are not UTF-8. */
export function toText(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

export function toTextIfValid(bytes: Uint8Array): Bytes {
  try {
    return toText(bytes);
  } catch (error) {
    if (error instanceof TypeError) return bytes;
    throw error;
  }
}
