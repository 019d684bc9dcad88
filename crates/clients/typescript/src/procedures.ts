// The types that check a call against a library's declarations, and the request for a call.
import { create } from "@bufbuild/protobuf";
import { type Key, toBytes } from "./bytes.js";
import { type CallRequest, CallRequestSchema } from "./generated/application/cirrus/v1/procedures_pb.js";
import type { Consistency, RequestOptions } from "./options.js";
import { encodeValue, type Value } from "./value.js";

/** What `cirrus proc types --typescript` writes for each procedure. */
export interface Signature {
  keys: readonly Key[];
  args: readonly (Value | undefined)[];
  result: unknown;
  readOnly: boolean;
}

/** The procedures of a client without declarations: any name, with any keys and arguments. */
export type AnyProcedures = Record<string, { keys: [key: Key, ...moreKeys: Key[]]; args: Value[]; result: Value; readOnly: boolean }>;

/** The names of the procedures that may be read-only. */
export type ReadOnlyName<Procedures extends Record<keyof Procedures, Signature>> = {
  [Name in keyof Procedures & string]: true extends Procedures[Name]["readOnly"] ? Name : never;
}[keyof Procedures & string];

/** A procedure's keys. A single one needs no brackets. */
export type Keys<Called extends Signature> = Readonly<Called["keys"]> | ([Key] extends Called["keys"] ? Key : never);

/** A procedure's arguments, which can be left out if none is required, and the options. */
export type ArgsAndOptions<Called extends Signature, Options> = [] extends Called["args"]
  ? [args?: Readonly<Called["args"]>, options?: Options]
  : [args: Readonly<Called["args"]>, options?: Options];

export interface ResultOptions {
  /** Returns all strings in the result as bytes, even those that are UTF-8. */
  asBytes?: boolean | undefined;
}

export interface CallOptions<Called extends Signature = Signature> extends RequestOptions, ResultOptions {
  /** Only for a procedure that is declared read-only. */
  consistency?: (true extends Called["readOnly"] ? Consistency : never) | undefined;
}

/** Copying this is much cheaper than `create`, which sets each field by reflection. */
const EMPTY_CALL = create(CallRequestSchema);

export function callRequest(procedure: string, keys: Key | readonly Key[], args: Signature["args"] = []): CallRequest {
  const [key, ...moreKeys] = (typeof keys === "string" || keys instanceof Uint8Array ? [keys] : keys).map(toBytes);
  if (key === undefined) throw new TypeError("a call needs a key");
  const given = [...args];
  while (given.length > 0 && given.at(-1) === undefined) given.pop();
  return { ...EMPTY_CALL, procedure, key, moreKeys, values: given.map(encodeValue), typedResult: true };
}
