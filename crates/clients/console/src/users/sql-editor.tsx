import { sql, SQLite } from "@codemirror/lang-sql";
import type { Database } from "cirrus-db";
import { Sql, type SqlResult } from "cirrus-db/v1/sql";
import { useMemo, useState } from "preact/hooks";
import { Dialog } from "../components/dialog";
import { Editor } from "../components/editor";
import { Failure, Notice } from "../components/feedback";
import { Card } from "../components/layout";
import { PAGE_ROWS, usePages } from "../components/table";
import { useDraft } from "../draft";
import { counted, sum } from "../format";
import { Grid } from "../grid/grid";
import { useAction } from "../requests";
import { db, hasReason } from "../session";
import { decodeCell } from "./cells";
import type { TableSchema } from "./schema";
import { splitStatements } from "./statements";

interface SqlEditorProps {
  database: Database;
  title: string;
  tables: TableSchema[] | undefined;
  mayWrite: boolean;
  onChange: () => void;
}

export function SqlEditor({ database, title, tables, mayWrite, onChange }: SqlEditorProps) {
  const [text = "SELECT name, sql FROM sqlite_schema;", setText] = useDraft(`sql.${database.name.dbname}`);
  const [results, setResults] = useState<SqlResult[]>([]);
  const [writes, setWrites] = useState<{ sql: string }[]>();
  const language = useMemo(() => {
    const schema = Object.fromEntries(tables?.map(({ name, columns }) => [name, columns.map((column) => column.name)]) ?? []);
    return sql({ dialect: SQLite, schema, defaultTable: tables?.[0]?.name, upperCaseKeywords: true });
  }, [tables]);
  // Only SQLite knows whether a statement writes, so everything is first tried as a query.
  const query = useAction(async () => {
    const statements = splitStatements(text).map((sql) => ({ sql }));
    setResults([]);
    if (statements.length === 0) throw new Error("There is no statement to run.");
    try {
      setResults((await db.raw.send(Sql.method.query, { database: database.name, statements })).results);
    } catch (error) {
      if (!mayWrite || !(hasReason(error, "SQL_READ_ONLY") || hasReason(error, "DATABASE_NOT_FOUND"))) throw error;
      setWrites(statements);
    }
  });
  const execute = async () => {
    setResults((await db.raw.send(Sql.method.execute, { database: database.name, statements: writes })).results);
    onChange();
  };
  return (
    <Card
      title="SQL"
      actions={
        <>
          <span class="muted">Ctrl-Enter</span>
          <button class="primary" aria-busy={query.isRunning} onClick={() => query.run()}>
            Run
          </button>
        </>
      }
    >
      <Editor label="SQL" value={text} extension={language} onChange={setText} onRun={query.run} />
      <Failure error={query.error} />
      {results.some(({ columns }) => columns.length === 0) && (
        <Notice tone="good">
          Ran {counted(results.length, "statement")}, which changed {counted(sum(results.map(({ affectedRows }) => affectedRows)), "row")}.
        </Notice>
      )}
      {results.map((result) => result.columns.length > 0 && <Result result={result} />)}
      {writes && (
        <Dialog title={`Change ${title}?`} confirm="Run and commit" isDestructive onConfirm={execute} onClose={() => setWrites(undefined)}>
          <p>This runs as one transaction. Whatever it updates, deletes or drops will be lost.</p>
          <pre>{writes.map(({ sql }) => `${sql};`).join("\n")}</pre>
        </Dialog>
      )}
    </Card>
  );
}

function Result({ result: { columns, rows } }: { result: SqlResult }) {
  const [offset, pageButtons] = usePages(0);
  const end = offset + PAGE_ROWS;
  const page = useMemo(() => rows.slice(offset, end).map(({ cells }) => cells.map(decodeCell)), [rows, offset]);
  return (
    <>
      <Grid label="Result" columns={columns.map(({ name }) => name)} rows={page} offset={offset} />
      <div class="heading">
        <span class="muted" role="status">
          {counted(rows.length, "row")}
        </span>
        {pageButtons(end < rows.length ? end : undefined)}
      </div>
    </>
  );
}
