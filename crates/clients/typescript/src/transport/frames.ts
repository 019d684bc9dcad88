// The body of gRPC-Web: frames with a byte of flags, a length of four bytes, and that many bytes.
import { malformedAnswer } from "../error.js";

const HEADER_BYTES = 5;
const TRAILERS_FLAG = 0x80;
/** A call's result alone may take 4 MiB by default, and more if configured. */
const ANSWER_BYTES_MAX = 64 * 1024 * 1024;

export type Frame = { message: Uint8Array } | { trailers: Headers };

export function encodeFrame(message: Uint8Array): Uint8Array<ArrayBuffer> {
  const frame = new Uint8Array(HEADER_BYTES + message.length);
  new DataView(frame.buffer).setUint32(1, message.length);
  frame.set(message, HEADER_BYTES);
  return frame;
}

export class FrameReader {
  readonly #body: ReadableStreamDefaultReader<Uint8Array>;
  #unread: Uint8Array = new Uint8Array();

  constructor(body: ReadableStream<Uint8Array>) {
    this.#body = body.getReader();
  }

  /** Returns nothing once the body has ended, even within a frame. The missing trailers then show that it is incomplete. */
  async next(): Promise<Frame | undefined> {
    const header = await this.#read(HEADER_BYTES);
    if (header === undefined) return undefined;
    const [flags, length] = [header[0], new DataView(header.buffer).getUint32(1)];
    if (flags !== 0 && flags !== TRAILERS_FLAG) throw malformedAnswer(`has a frame with the unknown flags ${flags}`);
    if (length > ANSWER_BYTES_MAX) throw malformedAnswer(`has a message of ${length} bytes`);
    const payload = await this.#read(length);
    if (payload === undefined) return undefined;
    return flags === TRAILERS_FLAG ? { trailers: parseTrailers(payload) } : { message: payload };
  }

  async #read(length: number): Promise<Uint8Array | undefined> {
    const bytes = new Uint8Array(length);
    for (let filled = 0; filled < length; ) {
      if (this.#unread.length === 0) {
        const chunk = await this.#body.read();
        if (chunk.done) return undefined;
        this.#unread = chunk.value;
      }
      const part = this.#unread.subarray(0, length - filled);
      bytes.set(part, filled);
      filled += part.length;
      this.#unread = this.#unread.subarray(part.length);
    }
    return bytes;
  }
}

function parseTrailers(payload: Uint8Array): Headers {
  const trailers = new Headers();
  for (const line of new TextDecoder().decode(payload).split("\r\n")) {
    const colon = line.indexOf(":");
    if (colon > 0) trailers.append(line.slice(0, colon), line.slice(colon + 1));
  }
  return trailers;
}
