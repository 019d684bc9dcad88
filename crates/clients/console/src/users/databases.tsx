import type { Database } from "cirrus-db";
import { Sql } from "cirrus-db/v1/sql";
import { escapeBytes, escapeText, unescapeBytes } from "../bytes";
import { DialogButton } from "../components/dialog";
import { Empty, Loaded, Notice } from "../components/feedback";
import { Field, Select } from "../components/form";
import { Card } from "../components/layout";
import { useDraft } from "../draft";
import { counted, size } from "../format";
import { useQuery } from "../requests";
import { href, navigate } from "../route";
import { db, hasReason } from "../session";
import { may } from "./rights";
import { Rows } from "./rows";
import { loadSchema } from "./schema";
import { SqlEditor } from "./sql-editor";

export function Databases({ user, dbname, dbfile }: { user: string; dbname: string | undefined; dbfile: number }) {
  const list = useQuery((signal) => listDatabases(user, signal), [user]);
  return (
    <Loaded query={list}>
      {(names) => {
        const chosen = dbname === undefined ? names?.[0] : { dbname, dbfile };
        const address = (name: NonNullable<typeof chosen>) => href("users", user, "databases", name.dbname, String(name.dbfile));
        return (
          <>
            <div class="row">
              {names?.map((name) => (
                <a class="chip" href={address(name)} aria-current={chosen && address(name) === address(chosen)}>
                  {escapeText(name.dbname)}
                  {name.dbfile > 0 && ` (dbfile ${name.dbfile})`}
                </a>
              ))}
              <DialogButton
                label="Open by name"
                title="Open a database"
                confirm="Open"
                onConfirm={async (field) => navigate("users", user, "databases", field("dbname"))}
              >
                <Field label="Name" name="dbname" required hint="If it does not exist, the first write creates it." />
              </DialogButton>
            </div>
            {chosen ? (
              <OneDatabase
                key={address(chosen)}
                database={db.database(unescapeBytes(user), chosen.dbname, chosen)}
                onChange={list.reload}
              />
            ) : (
              <Empty title={names ? "No databases" : "You may not list databases"}>Open one by its name. The first write creates it.</Empty>
            )}
          </>
        );
      }}
    </Loaded>
  );
}

/** Returns up to 1,000 names, or null if the caller may not list them. */
async function listDatabases(user: string, signal: AbortSignal) {
  try {
    return (await db.raw.send(Sql.method.list, { user: unescapeBytes(user) }, { signal })).databases.map(({ database }) => database!);
  } catch (error) {
    if (hasReason(error, "PERMISSION_DENIED")) return null;
    throw error;
  }
}

function OneDatabase({ database, onChange }: { database: Database; onChange: () => void }) {
  const schema = useQuery((signal) => loadSchema(database, signal), []);
  const mayWrite = useQuery(() => may("write", { database: database.name }), []).data ?? false;
  const [chosen, choose] = useDraft("table");
  const title = `${escapeBytes(database.name.user)}/${escapeText(database.name.dbname)}`;
  const changed = () => {
    schema.reload();
    onChange();
  };
  const { info, tables = [] } = schema.data ?? {};
  const table = tables.find(({ name }) => name === chosen) ?? tables[0];
  const actions = info && (
    <>
      <span class="muted">{size(info.sizeBytes)}</span>
      {table && (
        <Select label="Table" value={table.name} options={tables.map(({ name }) => [name, escapeText(name)] as const)} onChange={choose} />
      )}
      {mayWrite && (
        <DialogButton
          label="Delete database"
          title={`Delete ${title}?`}
          confirm="Delete the database"
          isDestructive
          onConfirm={() => database.remove().then(changed)}
        >
          <p>
            All rows of its {counted(tables.length, "table")} will be lost ({size(info.sizeBytes)}):{" "}
            {tables.map(({ name }) => escapeText(name)).join(", ")}.
          </p>
        </DialogButton>
      )}
    </>
  );
  return (
    <>
      <Card title={escapeText(database.name.dbname)} actions={actions}>
        {info?.upgradeFailure && (
          <Notice tone="warning">
            Its upgrade has failed at {info.upgradeFailure.step}: {info.upgradeFailure.message}
          </Notice>
        )}
        <Loaded query={schema}>
          {() =>
            table ? (
              // Filters and the order name columns, so they end when those change.
              <Rows key={JSON.stringify(table)} database={database} table={table} mayWrite={mayWrite} />
            ) : (
              <Empty title={info ? "No tables" : "This database does not exist"}>Begin with `CREATE TABLE` below.</Empty>
            )
          }
        </Loaded>
      </Card>
      <SqlEditor database={database} title={title} tables={schema.data?.tables} mayWrite={mayWrite} onChange={changed} />
    </>
  );
}
