// Turns the grid's filters and order into SQL. What the user has typed only ever becomes a parameter.
import type { Cell } from "cirrus-db";
import { textIfValid, unescapeBytes } from "../bytes";
import { quoted, type TableSchema } from "../users/schema";

/** Unlike `<>`, `IS NOT` keeps the rows with NULL, which are not equal to the value either. */
const COMPARISONS = { "=": "=", "≠": "IS NOT", "<": "<", "≤": "<=", ">": ">", "≥": ">=" };
export const OPERATORS = ["contains", "=", "≠", "<", "≤", ">", "≥", "is NULL", "is not NULL"] as const;
export type Operator = (typeof OPERATORS)[number];

export interface Filter {
  /** A row matches if any of them does. */
  columns: string[];
  operator: Operator;
  /** As `escapeBytes` writes it. */
  value: string;
}

export interface Order {
  column: string;
  direction: "ascending" | "descending";
}

export interface Fragment {
  sql: string;
  params: Cell[];
}

export const takesValue = (operator: Operator) => operator !== "is NULL" && operator !== "is not NULL";

/** With the table's name, a column that was dropped meanwhile is an error. Alone, SQLite would take it for a string. */
const qualified = (table: TableSchema, column: string): string => `${quoted(table.name)}.${quoted(column)}`;

/** The table's columns, and then those that identify a row. For a view, neither are known. */
export function selectedColumns(table: TableSchema): string[] {
  return [...table.columns.map(({ name }) => name), ...table.identity].map((column) => qualified(table, column));
}

/** Returns `FROM … WHERE …` for the rows that match all filters. */
export function fromWhere(table: TableSchema, filters: Filter[]): Fragment {
  const conditions = filters.map((filter) => anyOf(filter.columns.map((column) => condition(table, column, filter))));
  const { sql, params } = joined(conditions, " AND ");
  return { sql: `FROM ${quoted(table.name)} ${sql && `WHERE ${sql}`}`, params };
}

/** The identity breaks ties, so that no row is on two pages. It has the same direction, so that an index can serve both. */
export function orderBy(table: TableSchema, order: Order | undefined): string {
  if (order === undefined) return "";
  const direction = order.direction === "ascending" ? "ASC" : "DESC";
  const terms = [order.column, ...table.identity].map((column) => `${qualified(table, column)} ${direction}`);
  return `ORDER BY ${terms.join(", ")}`;
}

function joined(fragments: Fragment[], separator: string): Fragment {
  return { sql: fragments.map(({ sql }) => sql).join(separator), params: fragments.flatMap(({ params }) => params) };
}

/** For the widest tables, a chain of ORs would be deeper than SQLite allows. */
function anyOf(conditions: Fragment[]): Fragment {
  const { sql, params } = joined(conditions, ", ");
  return { sql: conditions.length === 1 ? sql : `1 IN (${sql})`, params };
}

function condition(table: TableSchema, name: string, { operator, value }: Filter): Fragment {
  const column = qualified(table, name);
  if (!takesValue(operator)) return { sql: `${column} ${operator}`, params: [] };

  const bytes = unescapeBytes(value);
  const text = textIfValid(bytes);
  if (operator === "contains") {
    return text === undefined
      ? { sql: `instr(CAST(${column} AS BLOB), ?) > 0`, params: [bytes] }
      : { sql: `instr(lower(${column}), lower(?)) > 0`, params: [text] };
  }

  const comparison = `${column} ${COMPARISONS[operator]}`;
  if (text === undefined || hasAffinity(table, name)) return { sql: `${comparison} ?`, params: [text ?? bytes] };

  // SQLite converts nothing for such a column, so the value takes the type of each cell. No index can serve that.
  const number = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(text.trim()) ? text : null;
  return {
    sql: `${comparison} CASE typeof(${column}) WHEN 'text' THEN ? WHEN 'blob' THEN ? ELSE coalesce(? + 0, ?) END`,
    params: [text, bytes, number, text],
  };
}

/** Whether SQLite converts a text to the column's type before it compares them. The types of a view are not known. */
function hasAffinity(table: TableSchema, name: string): boolean {
  const type = table.columns.find((column) => column.name === name)?.type ?? "";
  return !/^$|^ANY$|BLOB/i.test(type);
}
