// The body of gRPC-Web: frames with a byte of flags, a length of four bytes, and that many bytes.
import { malformedAnswer } from "../error.js";
import type { HeaderFields } from "./http.js";

export const HEADER_BYTES = 5;
const TRAILERS_FLAG = 0x80;
/** A call's result alone may take 4 MiB by default, and more if configured. */
const ANSWER_BYTES_MAX = 64 * 1024 * 1024;

const NO_BYTES = new Uint8Array();
const decoder = new TextDecoder();

export type Frame = { message: Uint8Array } | { trailers: HeaderFields };

export function encodeFrame(message: Uint8Array): Uint8Array<ArrayBuffer> {
  const frame = new Uint8Array(HEADER_BYTES + message.length);
  new DataView(frame.buffer).setUint32(1, message.length);
  frame.set(message, HEADER_BYTES);
  return frame;
}

/** Finds the frames in a body that arrives in chunks of any size. */
export class FrameDecoder {
  #chunk: Uint8Array = NO_BYTES;
  #offset = 0;
  /** The bytes of the current frame's header, as far as they have arrived. */
  #header: number[] = [];
  /** A copy, since the values that callers get are views of it. A chunk may share its memory with other answers. */
  #payload: Uint8Array | undefined;
  #filled = 0;

  get hasUnreadBytes(): boolean {
    return this.#offset < this.#chunk.length;
  }

  /** Takes the next chunk, after `next` has returned nothing. */
  push(chunk: Uint8Array): void {
    this.#chunk = chunk;
    this.#offset = 0;
  }

  /** Returns the next frame, or nothing if that needs another chunk. */
  next(): Frame | undefined {
    while (this.#header.length < HEADER_BYTES) {
      if (!this.hasUnreadBytes) return undefined;
      this.#header.push(this.#chunk[this.#offset]!);
      this.#offset += 1;
    }

    this.#payload ??= new Uint8Array(payloadLength(this.#header));
    const payload = this.#payload;
    const part = this.#chunk.subarray(this.#offset, this.#offset + payload.length - this.#filled);
    payload.set(part, this.#filled);
    this.#offset += part.length;
    this.#filled += part.length;
    if (this.#filled < payload.length) return undefined;

    const hasTrailers = this.#header[0] === TRAILERS_FLAG;
    this.#header = [];
    this.#payload = undefined;
    this.#filled = 0;
    return hasTrailers ? { trailers: parseTrailers(payload) } : { message: payload };
  }
}

/** Throws unless the header is valid. */
function payloadLength(header: number[]): number {
  const flags = header[0];
  if (flags !== 0 && flags !== TRAILERS_FLAG) throw malformedAnswer(`has a frame with the unknown flags ${flags}`);
  const length = header.slice(1).reduce((higher, byte) => higher * 256 + byte);
  if (length > ANSWER_BYTES_MAX) throw malformedAnswer(`has a message of ${length} bytes, above the limit of ${ANSWER_BYTES_MAX}`);
  return length;
}

function parseTrailers(payload: Uint8Array): HeaderFields {
  const trailers = new Map<string, string>();
  for (const line of decoder.decode(payload).split("\r\n")) {
    const colon = line.indexOf(":");
    if (colon > 0) trailers.set(line.slice(0, colon).toLowerCase(), line.slice(colon + 1).trim());
  }
  return trailers;
}
