import { sql, SQLite } from "@codemirror/lang-sql";
import { Sql, type SqlSchema, type SqlTrySchemaResponse } from "cirrus-db/v1/sql";
import { useState } from "preact/hooks";
import { escapeBytes } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Editor } from "../components/editor";
import { Failure, Loaded, Notice } from "../components/feedback";
import type { Fields } from "../components/form";
import { Card } from "../components/layout";
import { Table } from "../components/table";
import { count, counted, duration } from "../format";
import { useAction, useQuery } from "../requests";
import { db } from "../session";
import { RolloutFields, rolloutOptions } from "./rollout";

const language = sql({ dialect: SQLite });
const load = async (dbname: string, signal?: AbortSignal) => (await db.raw.send(Sql.method.getSchema, { dbname }, { signal })).schema!;

export function NextVersion({ dbname, version, onChange }: { dbname: string; version: bigint; onChange: () => void }) {
  const schema = useQuery((signal) => load(dbname, signal), [version]);
  return <Loaded query={schema}>{(current) => <Draft key={String(current.version)} current={current} onChange={onChange} />}</Loaded>;
}

function Draft({ current, onChange }: { current: SqlSchema; onChange: () => void }) {
  const [ddl, setDdl] = useState(current.ddl);
  const [migration, setMigration] = useState("");
  const number = (current.migrations.at(-1)?.number ?? 0n) + 1n;
  const schema = {
    dbname: current.dbname,
    ddl,
    migrations: [...current.migrations, ...(migration.trim() ? [{ number, sql: migration }] : [])],
  };
  const dryRun = useAction(async () => ({
    ddl,
    migration,
    answer: await db.raw.send(Sql.method.trySchema, { schema }, { timeoutMs: 60_000 }),
  }));
  const rollOut = async (field: Fields) => {
    if ((await load(current.dbname)).version !== current.version) throw new Error("Somebody has stored another version meanwhile.");
    const { changed } = await db.raw.send(Sql.method.putSchema, { ...schema, rollout: rolloutOptions(field) });
    if (!changed) throw new Error("The schema says the same already.");
    onChange();
  };
  const actions = (
    <>
      <button onClick={() => dryRun.run()} aria-busy={dryRun.isRunning}>
        Dry run
      </button>
      <DialogButton label="Roll out" title="Roll out the next version" confirm="Start the rollout" onConfirm={rollOut}>
        <RolloutFields />
      </DialogButton>
    </>
  );
  return (
    <Card title="Next version" actions={actions}>
      <Failure error={dryRun.error} />
      {dryRun.result?.ddl === ddl && dryRun.result.migration === migration && <Trials {...dryRun.result.answer} />}
      {current.ddl && (
        <>
          <p class="muted">DDL</p>
          <Editor label="DDL" value={ddl} extension={language} onChange={setDdl} />
        </>
      )}
      <p class="muted">
        Migration {String(number)}
        {current.ddl && ", if a table or a column is dropped or changed"}
      </p>
      <Editor label="Migration" value={migration} extension={language} onChange={setMigration} />
    </Card>
  );
}

function Trials({ databases, trials }: SqlTrySchemaResponse) {
  const failed = trials.filter(({ failure }) => failure);
  return (
    <>
      <Notice tone={failed.length ? "bad" : "good"}>
        {count(trials.length)} of {counted(databases, "database")} tried, {count(failed.length)} failed. The slowest took{" "}
        {duration(Math.max(0, ...trials.map(({ tookMs }) => Number(tookMs))))}.
      </Notice>
      <Table
        label="Failures of the dry run"
        rows={failed}
        empty={null}
        columns={[
          ["User", ({ database }) => escapeBytes(database!.user), "data"],
          ["Error", ({ failure }) => failure!.message, "data"],
        ]}
      />
    </>
  );
}
