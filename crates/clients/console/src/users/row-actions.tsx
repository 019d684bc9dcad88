import type { Cell, Database } from "cirrus-db";
import { Sql } from "cirrus-db/v1/sql";
import { escapeText } from "../bytes";
import { DialogButton } from "../components/dialog";
import type { Fields } from "../components/form";
import { RowValues } from "../grid/details";
import { selectedColumns } from "../grid/query";
import { db } from "../session";
import { CellField, encodeCell, enteredCell } from "./cells";
import { quoted, type TableSchema } from "./schema";

interface RowActionsProps {
  database: Database;
  table: TableSchema;
  /** The cells of `selectedColumns`. */
  row?: Cell[];
  onChange: () => void;
}

/** The buttons that edit and delete a row. Without a row, the button that adds one. */
export function RowActions({ database, table, row, onChange }: RowActionsProps) {
  const name = quoted(table.name);
  // All old values are compared, so that nobody else's change is overwritten unseen. OR ABORT keeps a constraint from replacing other rows.
  const isUnchanged = selectedColumns(table)
    .map((column) => `${column} IS ? COLLATE BINARY`)
    .join(" AND ");
  const write = async (sql: string, params: Cell[]) => {
    const statements = [{ sql, parameters: params.map(encodeCell) }];
    if ((await db.raw.send(Sql.method.execute, { database: database.name, statements })).results[0]!.affectedRows === 0n) {
      // The node has replaced such bytes, so they cannot be compared.
      const hint = params.some((cell) => typeof cell === "string" && cell.includes("\ufffd")) ? " If its text is not UTF-8, use SQL." : "";
      throw new Error(`No row was written. It may have changed since it was loaded: reload the page.${hint}`);
    }
    onChange();
  };
  const save = async (field: Fields, old?: Cell[]) => {
    const entered = table.columns.flatMap((column, index) => {
      const cell = column.isGenerated ? undefined : enteredCell(field, column, old?.[index]);
      return cell === undefined ? [] : { name: quoted(column.name), cell };
    });
    const [names, marks, cells] = [entered.map((one) => one.name), entered.map(() => "?"), entered.map(({ cell }) => cell)];
    if (old === undefined)
      await write(`INSERT OR ABORT INTO ${name} ${cells.length ? `(${names}) VALUES (${marks})` : "DEFAULT VALUES"}`, cells);
    else if (cells.length > 0) await write(`UPDATE OR ABORT ${name} SET (${names}) = (${marks}) WHERE ${isUnchanged}`, [...cells, ...old]);
  };
  const fields = (old?: Cell[]) =>
    table.columns.map((column, index) => !column.isGenerated && <CellField column={column} cell={old?.[index]} />);

  if (row === undefined) {
    return (
      <DialogButton label="New row" title={`New row in ${escapeText(table.name)}`} confirm="Save" onConfirm={save}>
        {fields()}
      </DialogButton>
    );
  }
  return (
    <>
      <DialogButton
        label="Edit"
        look="link"
        title={`Edit a row of ${escapeText(table.name)}`}
        confirm="Save"
        onConfirm={(field) => save(field, row)}
      >
        {fields(row)}
        <p class="muted">The table's triggers run, but foreign keys are not checked.</p>
      </DialogButton>
      <DialogButton
        label="Delete"
        look="link"
        title={`Delete a row of ${escapeText(table.name)}?`}
        confirm="Delete the row"
        isDestructive
        onConfirm={() => write(`DELETE FROM ${name} WHERE ${isUnchanged}`, row)}
      >
        <p>This row will be lost. The table's triggers run, but foreign keys are not checked.</p>
        <RowValues columns={table.columns.map((column) => column.name)} row={row} />
      </DialogButton>
    </>
  );
}
