import { create } from "@bufbuild/protobuf";
import { type Bytes, type Key, toBytes } from "./bytes.js";
import { type Entry, entryOf } from "./entry.js";
import { malformedAnswer } from "./error.js";
import * as v1 from "./generated/application/cirrus/v1/key_value_pb.js";
import { SqlExecuteRequestSchema } from "./generated/application/cirrus/v1/sql_pb.js";
import type { Database } from "./sql/database.js";
import { encodeStatement, onlyResult, type Params, type StatementResult } from "./sql/statement.js";
import * as writes from "./writes.js";

type Request = v1.WriteOperation["operation"] | v1.TransactOperation["operation"];
type Answer = v1.WriteResult["result"] | v1.TransactResult["result"];
type Of<Kind extends Request["case"]> = Extract<Request, { case: Kind }>;

/** A part of a batch or a transaction, and the type of its result. */
export interface Operation<Result = unknown, Sent extends Request = Request> {
  readonly request: Sent;
  decode(answer: Answer | undefined): Result;
}

export type BatchOperation = Operation<unknown, Of<"put" | "delete" | "increment" | "expire" | "sql">>;
export type TransactionOperation = Operation<unknown, Of<"get" | "put" | "delete" | "increment" | "expire">>;

/** The result of each operation, in their order. */
export type Results<Operations extends readonly Operation[]> = {
  -readonly [Index in keyof Operations]: ReturnType<Operations[Index]["decode"]>;
};

/** Creates the parts of batches and transactions. Each has the arguments and the result of the client's method with that name. */
export const Operation = {
  /** Only in a transaction. Its result is that of `getEntry`. */
  get(key: Key): Operation<Entry | undefined, Of<"get">> {
    const request = create(v1.GetRequestSchema, { key: toBytes(key) });
    return {
      request: { case: "get", value: request },
      decode: (answer) => (answer?.case === "get" ? entryOf(request.key, answer.value) : missingResult()),
    };
  },

  put(key: Key, value: Bytes, options: writes.PutOptions = {}): Operation<number, Of<"put">> {
    return {
      request: { case: "put", value: writes.putRequest(key, value, options) },
      decode: (answer) => (answer?.case === "put" ? writes.putResult(answer.value) : missingResult()),
    };
  },

  delete(key: Key, options: writes.DeleteOptions = {}): Operation<boolean, Of<"delete">> {
    return {
      request: { case: "delete", value: writes.deleteRequest(key, options) },
      decode: (answer) => (answer?.case === "delete" ? answer.value.deleted : missingResult()),
    };
  },

  increment(key: Key, delta: number | bigint = 1, options: writes.IncrementOptions = {}): Operation<bigint, Of<"increment">> {
    return {
      request: { case: "increment", value: writes.incrementRequest(key, delta, options) },
      decode: (answer) => (answer?.case === "increment" ? answer.value.value : missingResult()),
    };
  },

  expire(key: Key, ttlMs: number, options: writes.ExpireOptions = {}): Operation<number | undefined, Of<"expire">> {
    return {
      request: { case: "expire", value: writes.expireRequest(key, ttlMs, options) },
      decode: (answer) => (answer?.case === "expire" ? writes.expireResult(answer.value, options) : missingResult()),
    };
  },

  persist(key: Key, options: writes.ExpireOptions = {}): Operation<number | undefined, Of<"expire">> {
    return {
      request: { case: "expire", value: writes.persistRequest(key, options) },
      decode: (answer) => (answer?.case === "expire" ? writes.expireResult(answer.value, options) : missingResult()),
    };
  },

  /** Only in a batch. Its result is that of `Database.execute`. */
  sql(database: Database, sql: string, params: Params = []): Operation<StatementResult, Of<"sql">> {
    const statements = [encodeStatement({ sql, params })];
    return {
      request: { case: "sql", value: create(SqlExecuteRequestSchema, { database: database.name, statements }) },
      decode: (answer) => (answer?.case === "sql" ? onlyResult(answer.value.results) : missingResult()),
    };
  },
};

export function decodeResults<Operations extends readonly Operation[]>(
  operations: Operations,
  answers: readonly { result: Answer }[],
): Results<Operations> {
  return operations.map((operation, index) => operation.decode(answers[index]?.result)) as Results<Operations>;
}

function missingResult(): never {
  throw malformedAnswer("lacks the result of an operation");
}
