import { type Cell, type Database, decodeCell } from "cirrus-db";
import { Sql } from "cirrus-db/v1/sql";
import { DialogButton } from "../components/dialog";
import { Empty, Loaded } from "../components/feedback";
import type { Fields } from "../components/form";
import { PAGE_ROWS, Table, usePages } from "../components/table";
import { useQuery } from "../requests";
import { db } from "../session";
import { cellColumns, CellField, enteredCell } from "./cells";
import { quoted, type TableSchema } from "./schema";

export function Rows({ database, table, mayWrite }: { database: Database; table: TableSchema; mayWrite: boolean }) {
  const [offset, pageButtons] = usePages(0);
  const name = quoted(table.name);
  // With the table's name, a column that was dropped meanwhile is an error. Alone, SQLite would take it for a string.
  const selected = [...table.columns.map((column) => column.name), ...table.identity].map((column) => `${name}.${quoted(column)}`);
  const page = useQuery(
    async (signal) => {
      const statements = [{ sql: `SELECT ${selected.join(", ") || "*"} FROM ${name} LIMIT ${PAGE_ROWS + 1} OFFSET ${offset}` }];
      const { columns, rows } = (await db.raw.send(Sql.method.query, { database: database.name, statements }, { signal })).results[0]!;
      return { columns: columns.slice(0, columns.length - table.identity.length), rows: rows.map(({ cells }) => cells.map(decodeCell)) };
    },
    [table, offset],
  );

  // All old values are compared, so that nobody else's change is overwritten unseen. OR ABORT keeps a constraint from replacing other rows.
  const isUnchanged = selected.map((column) => `${column} IS ?`).join(" AND ");
  const write = async (sql: string, params: Cell[]) => {
    if ((await database.execute(sql, params)).affectedRows === 0)
      throw new Error("No row was written. It may have changed since it was loaded: reload the page.");
    page.reload();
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
  const actions = (row: Cell[]) => (
    <>
      <DialogButton label="Edit" look="link" title={`Edit a row of ${table.name}`} confirm="Save" onConfirm={(field) => save(field, row)}>
        {fields(row)}
      </DialogButton>
      <DialogButton
        label="Delete"
        look="link"
        title={`Delete a row of ${table.name}?`}
        confirm="Delete the row"
        isDestructive
        onConfirm={() => write(`DELETE FROM ${name} WHERE ${isUnchanged}`, row)}
      >
        <p>This row will be lost. The table's triggers run, but foreign keys are not checked.</p>
        <Table label="The row" rows={[row]} columns={cellColumns(table.columns)} />
      </DialogButton>
    </>
  );
  const isEditable = mayWrite && table.identity.length > 0;
  return (
    <Loaded query={page}>
      {({ columns, rows }) => (
        <>
          <Table
            label="Rows"
            rows={rows.slice(0, PAGE_ROWS)}
            empty={<Empty title="No rows" />}
            columns={[...cellColumns(columns), isEditable && ["Actions", actions, "actions"]]}
          />
          <div class="heading">
            {isEditable && (
              <DialogButton label="New row" title={`New row in ${table.name}`} confirm="Save" onConfirm={save}>
                {fields()}
              </DialogButton>
            )}
            {pageButtons(rows.length > PAGE_ROWS ? offset + PAGE_ROWS : undefined)}
          </div>
        </>
      )}
    </Loaded>
  );
}
