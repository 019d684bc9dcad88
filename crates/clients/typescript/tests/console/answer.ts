import { create, type DescMessage, type MessageInitShape, toBinary } from "@bufbuild/protobuf";

function frame(flags: number, payload: Uint8Array): Buffer {
  const header = Buffer.of(flags, 0, 0, 0, 0);
  header.writeUInt32BE(payload.length, 1);
  return Buffer.concat([header, payload]);
}

/** A successful answer in gRPC-Web. */
export function answer<Schema extends DescMessage>(schema: Schema, message: MessageInitShape<Schema>) {
  const frames = [frame(0, toBinary(schema, create(schema, message))), frame(0x80, Buffer.from("grpc-status: 0\r\n"))];
  return { contentType: "application/grpc-web+proto", body: Buffer.concat(frames) };
}
