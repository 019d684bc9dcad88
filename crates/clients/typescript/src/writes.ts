// The requests that write one key, on their own or as a part of a batch or a transaction.
import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { type Bytes, type Key, toBytes } from "./bytes.js";
import { type Entry, entryOf } from "./entry.js";
import { conditionFailed, malformedAnswer } from "./error.js";
import * as v1 from "./generated/application/cirrus/v1/key_value_pb.js";
import { toInt64 } from "./integers.js";

/** What a write requires of its key. If that does not hold, the write fails with the reason "CONDITION_FAILED". */
export type Condition = "absent" | "present" | { version: number };

export interface PutOptions {
  /** The value expires after this time. */
  ttlMs?: number | undefined;
  /** A key that has a value keeps its expiry. `ttlMs` then applies only to a new key. */
  keepTtl?: boolean | undefined;
  condition?: Condition | undefined;
  /** A number of 32 bits that is stored with the value. */
  flags?: number | undefined;
}

export interface DeleteOptions {
  condition?: Condition | undefined;
}

export interface ExpireOptions {
  condition?: Exclude<Condition, "absent"> | undefined;
}

export interface ReturnPrevious {
  /** The write returns the entry that it has replaced or removed, if there was one. */
  returnPrevious: true;
}

export interface IncrementOptions {
  /** If the key has no value yet, the new one expires after this time. */
  ttlMs?: number | undefined;
}

export function putRequest(key: Key, value: Bytes, { ttlMs, keepTtl = false, condition, flags = 0 }: PutOptions): v1.PutRequest {
  const fields = { key: toBytes(key), value: toBytes(value), ttlMs: encodeTtl(ttlMs), condition: encodeCondition(condition), flags };
  return create(v1.PutRequestSchema, { ...fields, keepTtl });
}

export function putResult({ applied, version }: v1.PutResponse): number {
  if (!applied) throw conditionFailed(version);
  return Number(version);
}

export function deleteRequest(key: Key, { condition }: DeleteOptions): v1.DeleteRequest {
  return create(v1.DeleteRequestSchema, { key: toBytes(key), condition: encodeCondition(condition) });
}

export function deleteResult({ deleted, version }: v1.DeleteResponse, { condition }: DeleteOptions): boolean {
  if (!deleted && condition !== undefined && !holds(condition, Number(version))) throw conditionFailed(version);
  return deleted;
}

export function incrementRequest(key: Key, delta: number | bigint, { ttlMs }: IncrementOptions): v1.IncrementRequest {
  return create(v1.IncrementRequestSchema, { key: toBytes(key), delta: toInt64(delta), ttlMs: encodeTtl(ttlMs) });
}

export function expireRequest(key: Key, ttlMs: number, { condition }: ExpireOptions): v1.ExpireRequest {
  const expiry = { case: "ttlMs", value: encodeTtl(ttlMs) } as const;
  return create(v1.ExpireRequestSchema, { key: toBytes(key), expiry, condition: encodeCondition(condition) });
}

export function persistRequest(key: Key, { condition }: ExpireOptions): v1.ExpireRequest {
  const expiry = { case: "persist", value: true } as const;
  return create(v1.ExpireRequestSchema, { key: toBytes(key), expiry, condition: encodeCondition(condition) });
}

export function expireResult({ applied, version }: v1.ExpireResponse, { condition }: ExpireOptions): number | undefined {
  if (applied) return Number(version);
  if (condition !== undefined && !holds(condition, Number(version))) throw conditionFailed(version);
  return undefined;
}

export function previousEntry(key: Uint8Array, { previous }: v1.PutResponse | v1.DeleteResponse): Entry | undefined {
  if (previous === undefined) throw malformedAnswer("lacks the previous value, which requires Cirrus 0.4; see `cirrus upgrade status`");
  return entryOf(key, previous);
}

function encodeTtl(ttlMs: number | undefined): bigint {
  if (ttlMs === undefined) return 0n;
  // In the protocol, 0 means "never", which is the opposite of what a time that has run out should do.
  if (!(ttlMs > 0)) throw new RangeError(`ttlMs must be above 0, not ${ttlMs}`);
  return toInt64(Math.ceil(ttlMs));
}

function encodeCondition(condition: Condition | undefined): MessageInitShape<typeof v1.WriteConditionSchema> | undefined {
  if (condition === undefined) return undefined;
  if (condition === "absent") return { kind: { case: "ifAbsent", value: true } };
  if (condition === "present") return { kind: { case: "ifPresent", value: true } };
  return { kind: { case: "ifVersion", value: toInt64(condition.version) } };
}

function holds(condition: Condition, foundVersion: number): boolean {
  if (condition === "present") return foundVersion !== 0;
  return foundVersion === (condition === "absent" ? 0 : condition.version);
}
