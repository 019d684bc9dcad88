// Wraps encoded requests in the messages of `KeyValue.Pipeline`, and unwraps the responses.
import type { DescField, DescMessage, Message } from "@bufbuild/protobuf";
import { WireType } from "@bufbuild/protobuf/wire";
import { errorOfFailure, malformedAnswer } from "../../error.js";
import { PipelineRequestSchema, type PipelineResponse, UnorderedSchema } from "../../generated/application/cirrus/v1/key_value_pb.js";
import { HEADER_BYTES } from "../frames.js";
import { FailedAttempt } from "../policy.js";

/** The most that a frame adds to its request: a header, and 4 tags, each with a number of 32 bits. */
export const ENVELOPE_BYTES_MAX = HEADER_BYTES + 4 * (1 + 5);

const FIELDS = new Map(PipelineRequestSchema.fields.filter(({ oneof }) => oneof !== undefined).map((field) => [field.message, field]));

/** Returns the field of `PipelineRequest` for this type of request, if a pipeline carries it. */
export function fieldFor(input: DescMessage): DescField | undefined {
  return FIELDS.get(input);
}

/** Returns the response to the request in `field`, or the failure of that request. */
export function unwrap({ response }: PipelineResponse, field: DescField): Message | FailedAttempt {
  if (response.case === "failure") return new FailedAttempt(errorOfFailure(response.value));
  if (response.case === field.localName) return response.value;
  return new FailedAttempt(malformedAnswer("belongs to another kind of request"));
}

/** The body of a pipeline. It writes the wire format itself, since protobuf-es cannot embed a message that is already encoded. */
export class BodyWriter {
  readonly #buffer: Buffer<ArrayBuffer>;
  #length = 0;

  /** `capacity` must cover the requests and `ENVELOPE_BYTES_MAX` for each. */
  constructor(capacity: number) {
    this.#buffer = Buffer.allocUnsafe(capacity);
  }

  get body(): Uint8Array<ArrayBuffer> {
    return this.#buffer.subarray(0, this.#length);
  }

  /** Appends the frame of one unordered request. */
  append(id: number, field: DescField, request: Uint8Array, timeoutMs: number): void {
    const frameStart = this.#length;
    this.#length += HEADER_BYTES;
    this.#writeField(PipelineRequestSchema.field.id, WireType.Varint, id);

    this.#writeField(field, WireType.LengthDelimited, request.length);
    this.#buffer.set(request, this.#length);
    this.#length += request.length;

    // The length of `unordered` fits one byte, which is filled in afterwards.
    this.#writeField(PipelineRequestSchema.field.unordered, WireType.LengthDelimited, 0);
    const unorderedStart = this.#length;
    this.#writeField(UnorderedSchema.field.timeoutMs, WireType.Varint, timeoutMs);
    this.#buffer[unorderedStart - 1] = this.#length - unorderedStart;

    this.#buffer[frameStart] = 0;
    this.#buffer.writeUInt32BE(this.#length - frameStart - HEADER_BYTES, frameStart + 1);
  }

  #writeField(field: DescField, type: WireType, valueOrLength: number): void {
    this.#writeVarint((field.number << 3) | type);
    this.#writeVarint(valueOrLength);
  }

  #writeVarint(value: number): void {
    let rest = value;
    for (; rest > 0x7f; rest >>>= 7) this.#buffer[this.#length++] = (rest & 0x7f) | 0x80;
    this.#buffer[this.#length++] = rest;
  }
}
