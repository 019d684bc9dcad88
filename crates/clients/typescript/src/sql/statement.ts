import { create } from "@bufbuild/protobuf";
import { malformedAnswer } from "../error.js";
import {
  type SqlCell,
  SqlCellSchema,
  type SqlResult,
  type SqlStatement,
  SqlStatementSchema,
} from "../generated/application/cirrus/v1/sql_pb.js";
import { encodeNumber, toNumberIfExact } from "../integers.js";

/** A value in a row. An integer is a `bigint` only if a `number` would not be exact. */
export type Cell = null | number | bigint | string | Uint8Array;

/** A row, by the names of its columns. If two columns have the same name, it has the last one. */
export type Row = Record<string, Cell>;

/** Values for `?` in order, or for `:name` by name. A boolean becomes 1 or 0. */
export type Params = readonly (Cell | boolean)[] | Readonly<Record<string, Cell | boolean>>;

export interface Statement {
  sql: string;
  params?: Params | undefined;
}

export interface StatementResult<Shape = Row> {
  columns: string[];
  rows: Shape[];
  /** The number of rows that an INSERT, UPDATE or DELETE has changed. */
  affectedRows: number;
  lastInsertRowid: number | bigint;
}

export function encodeStatement({ sql, params = [] }: Statement): SqlStatement {
  if (Array.isArray(params)) return create(SqlStatementSchema, { sql, parameters: Array.from(params, encodeCell) });
  const withPrefix = (name: string) => (/^[:@$]/.test(name) ? name : `:${name}`);
  const namedParameters = Object.entries(params).map(([name, value]) => ({ name: withPrefix(name), value: encodeCell(value) }));
  return create(SqlStatementSchema, { sql, namedParameters });
}

/** Returns the result in the protocol's message. */
export function decodeResult<Shape = Row>(result: SqlResult): StatementResult<Shape> {
  const columns = result.columns.map((column) => column.name);
  // Copying one object is much cheaper than building each. Its own properties also make "__proto__" a name like any other.
  const blankRow: Row = Object.fromEntries(columns.map((name) => [name, null]));
  const rows = result.rows.map(({ cells }) => {
    const row = { ...blankRow };
    columns.forEach((name, index) => {
      row[name] = decodeCell(cells[index]);
    });
    return row as Shape;
  });
  return { columns, rows, affectedRows: Number(result.affectedRows), lastInsertRowid: toNumberIfExact(result.lastInsertRowid) };
}

export function onlyResult<Shape = Row>([result]: readonly SqlResult[]): StatementResult<Shape> {
  if (result === undefined) throw malformedAnswer("lacks the statement's result");
  return decodeResult(result);
}

/** Throws a `TypeError` or a `RangeError` if SQL has no such value. */
export function encodeCell(value: Cell | boolean): SqlCell {
  if (value === null) return create(SqlCellSchema, { kind: { case: "null", value: {} } });
  if (typeof value === "boolean") return encodeCell(Number(value));
  if (typeof value === "number" || typeof value === "bigint") return messageOf(encodeNumber(value));
  if (typeof value === "string") return messageOf({ case: "text", value });
  if (value instanceof Uint8Array) return messageOf({ case: "blob", value });
  throw new TypeError(`unsupported type for an SQL parameter: ${Object.prototype.toString.call(value)}`);
}

/** Much cheaper than `create`, which sets each field by reflection. */
function messageOf(kind: SqlCell["kind"]): SqlCell {
  return { $typeName: "cirrus.v1.SqlCell", kind };
}

/** Returns the value in the protocol's message. */
export function decodeCell(cell: SqlCell | undefined): Cell {
  const kind = cell?.kind;
  if (kind?.case === undefined) throw malformedAnswer("lacks a cell");
  if (kind.case === "null") return null;
  return kind.case === "int64" ? toNumberIfExact(kind.value) : kind.value;
}
