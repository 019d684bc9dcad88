/** Returns a `number` if that is exact, and otherwise the `bigint`. */
export function toNumberIfExact(integer: bigint): number | bigint {
  const number = Number(integer);
  return Number.isSafeInteger(number) ? number : integer;
}

/** Returns the form of a number in Lua's values and SQL's cells, which both tell integers from doubles. */
export function encodeNumber(value: number | bigint): { case: "int64"; value: bigint } | { case: "double"; value: number } {
  if (typeof value === "number" && (!Number.isSafeInteger(value) || Object.is(value, -0))) return { case: "double", value };
  return { case: "int64", value: toInt64(value) };
}

/** Throws a `RangeError` for a number that may have been rounded, or that does not fit. */
export function toInt64(value: number | bigint): bigint {
  const fits = typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value);
  if (!fits) throw new RangeError(`${value} is not an exact 64-bit integer`);
  return BigInt(value);
}
