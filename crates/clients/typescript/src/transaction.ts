import { create } from "@bufbuild/protobuf";
import { type Bytes, type Key, toBytes } from "./bytes.js";
import {
  type Compare as CompareMessage,
  Compare_Operator as Operator,
  CompareSchema,
} from "./generated/application/cirrus/v1/key_value_pb.js";
import { toInt64 } from "./integers.js";
import type { Results, TransactionOperation } from "./operation.js";

export type Branch = readonly TransactionOperation[];

export interface Transaction<Then extends Branch, Otherwise extends Branch> {
  when: readonly Compare[];
  /** Runs if all comparisons hold. */
  then?: Then;
  otherwise?: Otherwise;
}

export type TransactionOutcome<Then extends Branch, Otherwise extends Branch> =
  | { succeeded: true; results: Results<Then> }
  | { succeeded: false; results: Results<Otherwise> };

export type Compare = CompareMessage;

/**
 * Creates the comparisons of a transaction.
 *
 * The `value…` functions compare byte by byte, so "9" is greater than "50". For a key without a value, only `valueDiffers` holds.
 *
 * The `number…` functions compare counters. A key without a value counts as 0. A value that is not a signed 64-bit number makes the
 * transaction fail with `NOT_A_NUMBER`.
 */
export const Compare = {
  absent: (key: Key): Compare => ofVersion(key, Operator.EQUAL, 0),
  present: (key: Key): Compare => ofVersion(key, Operator.NOT_EQUAL, 0),
  versionEquals: (key: Key, version: number): Compare => ofVersion(key, Operator.EQUAL, version),
  valueEquals: (key: Key, value: Bytes): Compare => ofValue(key, Operator.EQUAL, value),
  valueDiffers: (key: Key, value: Bytes): Compare => ofValue(key, Operator.NOT_EQUAL, value),
  valueLess: (key: Key, value: Bytes): Compare => ofValue(key, Operator.LESS, value),
  valueGreater: (key: Key, value: Bytes): Compare => ofValue(key, Operator.GREATER, value),
  numberEquals: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.EQUAL, number),
  numberDiffers: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.NOT_EQUAL, number),
  numberLess: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.LESS, number),
  numberAtMost: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.LESS_OR_EQUAL, number),
  numberGreater: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.GREATER, number),
  numberAtLeast: (key: Key, number: number | bigint): Compare => ofNumber(key, Operator.GREATER_OR_EQUAL, number),
};

export function encodeBranch(branch: Branch): { operation: TransactionOperation["request"] }[] {
  return branch.map(({ request }) => ({ operation: request }));
}

function ofVersion(key: Key, operator: Operator, version: number): Compare {
  return create(CompareSchema, { key: toBytes(key), operator, target: { case: "version", value: toInt64(version) } });
}

function ofValue(key: Key, operator: Operator, value: Bytes): Compare {
  return create(CompareSchema, { key: toBytes(key), operator, target: { case: "value", value: toBytes(value) } });
}

function ofNumber(key: Key, operator: Operator, number: number | bigint): Compare {
  return create(CompareSchema, { key: toBytes(key), operator, target: { case: "number", value: toInt64(number) } });
}
