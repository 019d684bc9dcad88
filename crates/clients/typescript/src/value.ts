import { create } from "@bufbuild/protobuf";
import { toBytes, toTextIfValid } from "./bytes.js";
import { malformedAnswer } from "./error.js";
import { type LuaValue, LuaValueSchema } from "./generated/application/cirrus/v1/procedures_pb.js";
import { encodeNumber, toNumberIfExact } from "./integers.js";

/**
 * An argument or a result of a procedure. In a result, a whole number is a `bigint` only if a `number` would not be exact, and a Lua string
 * is a `Uint8Array` only if it is not UTF-8.
 */
export type Value = null | boolean | number | bigint | string | Uint8Array | Value[] | { [name: string]: Value };

/** Returns the protocol's message for a value. */
export function encodeValue(value: Value | undefined): LuaValue {
  if (value === null || value === undefined) return create(LuaValueSchema, { kind: { case: "nil", value: {} } });
  if (typeof value === "boolean") return messageOf({ case: "boolean", value });
  if (typeof value === "number" || typeof value === "bigint") return messageOf(encodeNumber(value));
  if (typeof value === "string" || value instanceof Uint8Array) return messageOf({ case: "bytes", value: toBytes(value) });
  if (Array.isArray(value)) return create(LuaValueSchema, { kind: { case: "list", value: { values: Array.from(value, encodeValue) } } });
  // A Date or a Map has no properties, and would arrive as an empty table.
  const type = Object.prototype.toString.call(value);
  if (type !== "[object Object]") throw new TypeError(`unsupported type for a procedure argument: ${type}`);
  const present = Object.entries(value).filter(([, item]) => item !== undefined);
  const entries = present.map(([name, item]) => ({ key: toBytes(name), value: encodeValue(item) }));
  return create(LuaValueSchema, { kind: { case: "map", value: { entries } } });
}

/** Much cheaper than `create`, which sets each field by reflection. */
function messageOf(kind: LuaValue["kind"]): LuaValue {
  return { $typeName: "cirrus.v1.LuaValue", kind };
}

/** Returns the value in the protocol's message. With `asBytes`, all strings but the names in maps stay bytes. */
export function decodeValue(message: LuaValue | undefined, asBytes = false): Value {
  const kind = message?.kind;
  switch (kind?.case) {
    case "nil":
      return null;
    case "boolean":
    case "double":
      return kind.value;
    case "int64":
      return toNumberIfExact(kind.value);
    case "bytes":
      return asBytes ? kind.value : toTextIfValid(kind.value);
    case "list":
      return kind.value.values.map((item) => decodeValue(item, asBytes));
    case "map":
      // Unlike an assignment, this makes "__proto__" a name like any other.
      return Object.fromEntries(kind.value.entries.map(({ key, value }) => [decodeName(key), decodeValue(value, asBytes)]));
    case undefined:
      throw malformedAnswer("lacks a value of the procedure's result");
  }
}

function decodeName(key: Uint8Array): string {
  const name = toTextIfValid(key);
  if (typeof name !== "string") throw malformedAnswer("has a table with a key that is not UTF-8, which only `raw.send` can return");
  return name;
}
