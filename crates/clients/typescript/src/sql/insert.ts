// Inserts many rows, in as few requests as the cluster's limits allow. The steps are those of the Rust client.
import { CirrusError } from "../error.js";
import { type Cell, encodeCell, type Statement } from "./statement.js";

/** A step occupies its shard, and must end within the CPU time of one request, also if the table has indexes and triggers. */
const STEP_ROWS_MAX = 5000;
/** A node counts up to 80 bytes of memory for each value, besides its contents, and allows an end user's request 2 MiB. */
const STEP_VALUES_MAX = 12_000;
/** The size of a step's values, unless it has only one row. */
const STEP_BYTES_MAX = 1024 * 1024;
/** Statements of one length have the same text, so a node can reuse them. */
const STATEMENT_ROWS_MAX = 100;
/** An encoded number, or the framing of a text or a blob, is no larger. */
const CELL_BYTES_MAX = 16;

/** The values of one row, in the order of the columns. A boolean becomes 1 or 0. */
export type RowValues = readonly (Cell | boolean)[];

/** Calls `runStep` with the statements of one transaction after the other, and returns the number of rows. */
export async function insertMany(
  table: string,
  columns: readonly string[],
  rows: Iterable<RowValues>,
  runStep: (statements: Statement[]) => Promise<unknown>,
): Promise<number> {
  if (columns.length === 0) throw new TypeError("columns must name at least one column");
  const steps = inSteps(rows, columns.length);

  let insertedRows = 0;
  for (const step of steps) {
    try {
      await runStep(statementsFor(table, columns, step));
    } catch (error) {
      throw withProgress(error, insertedRows);
    }
    insertedRows += step.length;
  }
  return insertedRows;
}

/** Also checks every row, so that a mistake in a late row does not leave the early ones inserted. */
function inSteps(rows: Iterable<RowValues>, columnCount: number): RowValues[][] {
  const stepRowsMax = Math.min(STEP_ROWS_MAX, Math.floor(STEP_VALUES_MAX / columnCount));
  const steps: RowValues[][] = [];
  let stepBytes = 0;
  let index = 0;
  for (const row of rows) {
    if (!Array.isArray(row) || row.length !== columnCount) {
      throw new TypeError(`the row at index ${index} must be an array with one value for each column, ${columnCount} in all`);
    }
    index += 1;

    // A generator may fill the same array or buffer again for its next row.
    const values: RowValues = Array.from(row as RowValues, (value) => (value instanceof Uint8Array ? new Uint8Array(value) : value));
    const rowBytes = values.reduce((bytes: number, value) => bytes + encodedBytesMax(value), 0);
    const step = steps.at(-1);
    if (step !== undefined && step.length < stepRowsMax && stepBytes + rowBytes <= STEP_BYTES_MAX) {
      step.push(values);
      stepBytes += rowBytes;
    } else {
      steps.push([values]);
      stepBytes = rowBytes;
    }
  }
  return steps;
}

/** Throws if SQL has no such value. */
function encodedBytesMax(value: Cell | boolean): number {
  const { kind } = encodeCell(value);
  // UTF-8 has at most 3 bytes for each unit of UTF-16.
  if (kind.case === "text") return CELL_BYTES_MAX + 3 * kind.value.length;
  return CELL_BYTES_MAX + (kind.case === "blob" ? kind.value.length : 0);
}

function statementsFor(table: string, columns: readonly string[], rows: RowValues[]): Statement[] {
  const head = `INSERT INTO ${quoted(table)} (${columns.map(quoted).join()}) VALUES `;
  const placeholders = `(${columns.map(() => "?").join()})`;

  const statements: Statement[] = [];
  for (let start = 0; start < rows.length; start += STATEMENT_ROWS_MAX) {
    const part = rows.slice(start, start + STATEMENT_ROWS_MAX);
    statements.push({ sql: head + part.map(() => placeholders).join(), params: part.flat() });
  }
  return statements;
}

function quoted(identifier: string): string {
  return `"${identifier.replaceAll('"', '""')}"`;
}

/** Without this, the error of one step would suggest that nothing was written. */
function withProgress(error: unknown, insertedRows: number): unknown {
  if (!(error instanceof CirrusError)) return error;
  const rows = insertedRows === 1 ? "1 row" : `${insertedRows} rows`;
  const message = insertedRows === 0 ? error.message : `${error.message}; earlier steps have inserted the first ${rows}`;
  const metadata = { ...error.metadata, inserted_rows: `${insertedRows}` };
  return new CirrusError(error.code, message, { ...error, metadata, cause: error.cause });
}
