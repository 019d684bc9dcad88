import type { Cell, Database } from "cirrus-db";
import { Sql } from "cirrus-db/v1/sql";
import { escapeText } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Empty, Loaded } from "../components/feedback";
import type { Fields } from "../components/form";
import { PAGE_ROWS, Table, usePages } from "../components/table";
import { useQuery } from "../requests";
import { db, hasReason } from "../session";
import { cellColumns, CellField, decodeCell, encodeCell, enteredCell } from "./cells";
import { quoted, type TableSchema } from "./schema";

/** Takes fewer rows if a whole page is more than one reply may hold. */
async function loadPage(database: Database, select: string, offset: number, signal: AbortSignal) {
  for (let limit = PAGE_ROWS; ; limit = Math.ceil(limit / 4)) {
    const statements = [
      { sql: `${select} LIMIT ${limit} OFFSET ${offset}` },
      { sql: `SELECT 1 FROM (${select}) LIMIT 1 OFFSET ${offset + limit}` },
    ];
    try {
      const [page, more] = (await db.raw.send(Sql.method.query, { database: database.name, statements }, { signal })).results;
      return {
        columns: page!.columns,
        rows: page!.rows.map(({ cells }) => cells.map(decodeCell)),
        next: more!.rows.length > 0 ? offset + limit : undefined,
      };
    } catch (error) {
      if (limit === 1 || !hasReason(error, "SQL_REPLY_TOO_LARGE")) throw error;
    }
  }
}

export function Rows({ database, table, mayWrite }: { database: Database; table: TableSchema; mayWrite: boolean }) {
  const [offset, pageButtons] = usePages(0);
  const name = quoted(table.name);
  // With the table's name, a column that was dropped meanwhile is an error. Alone, SQLite would take it for a string.
  const selected = [...table.columns.map((column) => column.name), ...table.identity].map((column) => `${name}.${quoted(column)}`);
  const page = useQuery(
    (signal) => loadPage(database, `SELECT ${selected.join(", ") || "*"} FROM ${name}`, offset, signal),
    [table, offset],
  );

  // All old values are compared, so that nobody else's change is overwritten unseen. OR ABORT keeps a constraint from replacing other rows.
  const isUnchanged = selected.map((column) => `${column} IS ? COLLATE BINARY`).join(" AND ");
  const write = async (sql: string, params: Cell[]) => {
    const statements = [{ sql, parameters: params.map(encodeCell) }];
    if ((await db.raw.send(Sql.method.execute, { database: database.name, statements })).results[0]!.affectedRows === 0n) {
      // The node has replaced such bytes, so they cannot be compared.
      const hint = params.some((cell) => typeof cell === "string" && cell.includes("\ufffd")) ? " If its text is not UTF-8, use SQL." : "";
      throw new Error(`No row was written. It may have changed since it was loaded: reload the page.${hint}`);
    }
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
        <Table label="The row" rows={[row]} columns={cellColumns(table.columns)} />
      </DialogButton>
    </>
  );
  const isEditable = mayWrite && table.identity.length > 0;
  return (
    <Loaded query={page}>
      {({ columns, rows, next }) => (
        <>
          <Table
            label="Rows"
            rows={rows}
            empty={<Empty title="No rows" />}
            columns={[
              ...cellColumns(columns.slice(0, columns.length - table.identity.length)),
              isEditable && ["Actions", actions, "actions"],
            ]}
          />
          <div class="heading">
            {isEditable && (
              <DialogButton label="New row" title={`New row in ${escapeText(table.name)}`} confirm="Save" onConfirm={save}>
                {fields()}
              </DialogButton>
            )}
            {pageButtons(next)}
          </div>
        </>
      )}
    </Loaded>
  );
}
