/** Bytes, or a text that stands for its UTF-8. */
export type Bytes = string | Uint8Array;

/** A key: 1 byte to 4 KiB, unless the cluster has another limit. */
export type Key = Bytes;

const encoder = new TextEncoder();
// By default, a decoder drops a byte order mark, so that a value would not come back as it was stored.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** V8 keeps an array of this size on its heap, which is several times cheaper than the buffer that `TextEncoder` allocates. */
const SHORT_BYTES_MAX = 64;

export function toBytes(value: Bytes): Uint8Array {
  if (typeof value === "string") return encodeShortAscii(value) ?? encoder.encode(value);
  if (value instanceof Uint8Array) return value;
  throw new TypeError(`expected a string or a Uint8Array, not ${typeof value}`);
}

function encodeShortAscii(text: string): Uint8Array | undefined {
  if (text.length > SHORT_BYTES_MAX) return undefined;
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) {
    const code = text.charCodeAt(index);
    if (code > 0x7f) return undefined;
    bytes[index] = code;
  }
  return bytes;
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
