// The client of Cirrus for Node.js and browsers. docs/clients/typescript.md shows how to use it.
export type { Bytes, Key } from "./bytes.js";
export { Cirrus } from "./client.js";
export type { DeleteRangeOptions } from "./delete-range.js";
export type { Entry } from "./entry.js";
export { CirrusError, type Code } from "./error.js";
export type { LiveQuery, SubscribeOptions } from "./live/query.js";
export { type BatchOperation, Operation, type Results, type TransactionOperation } from "./operation.js";
export type { CirrusOptions, Consistency, ReadOptions, RequestOptions } from "./options.js";
export type { AnyProcedures, CallOptions, ResultOptions, Signature } from "./procedures.js";
export type { RawClient } from "./raw.js";
export type { KeyRange, Page, ScanOptions } from "./scan.js";
export type { Connection } from "./sql/connection.js";
export type { Database } from "./sql/database.js";
export { type Cell, decodeCell, type Params, type Row, type Statement, type StatementResult } from "./sql/statement.js";
export { Compare, type Transaction, type TransactionOutcome } from "./transaction.js";
export { decodeValue, encodeValue, type Value } from "./value.js";
export type { Watch, WatchEvent, WatchOptions } from "./watch.js";
export type { Condition, DeleteOptions, ExpireOptions, IncrementOptions, PutOptions, ReturnPrevious } from "./writes.js";
