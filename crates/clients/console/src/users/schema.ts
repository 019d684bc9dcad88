import type { Database } from "cirrus-db";
import { Sql, type SqlDatabaseInfo } from "cirrus-db/v1/sql";
import { db, hasReason } from "../session";

export interface TableColumn {
  name: string;
  type: string;
  isGenerated: boolean;
}

export interface TableSchema {
  name: string;
  columns: TableColumn[];
  /** The columns that identify a row. Without any, as in a view, rows cannot be edited. */
  identity: string[];
}

export const quoted = (name: string): string => `"${name.replaceAll('"', '""')}"`;

interface ColumnInfo {
  name: string;
  type: string;
  pk: number;
  hidden: number;
}

/** Uses statements, since a user's tables could stand in for functions such as `pragma_table_list`, and lie. */
async function loadTables(database: Database, signal: AbortSignal): Promise<TableSchema[]> {
  const listed = await database.query<{ name: string; type: string; wr: number }>("PRAGMA main.table_list", [], { signal });
  const tables = listed
    .filter(({ name, type }) => type !== "shadow" && !name.startsWith("sqlite_"))
    .sort((a, b) => a.name.localeCompare(b.name));
  const described = [];
  for (const { name, type, wr: isWithoutRowid } of tables) {
    // A view may be broken, which must not hide the tables.
    const all = type === "view" ? [] : await database.query<ColumnInfo>(`PRAGMA main.table_xinfo(${quoted(name)})`, [], { signal });
    const rowid = ["rowid", "_rowid_", "oid"].filter((alias) => !all.some(({ name }) => name.toLowerCase() === alias)).slice(0, 1);
    const identity = isWithoutRowid || type === "view" ? all.filter(({ pk }) => pk > 0).map(({ name }) => name) : rowid;
    const columns = all.filter(({ hidden }) => hidden !== 1).map(({ name, type, hidden }) => ({ name, type, isGenerated: hidden !== 0 }));
    described.push({ name, identity, columns });
  }
  return described;
}

/** A database that does not exist has no `info`. */
export async function loadSchema(database: Database, signal: AbortSignal): Promise<{ info?: SqlDatabaseInfo; tables: TableSchema[] }> {
  try {
    const { info } = await db.raw.send(Sql.method.describe, { database: database.name }, { signal });
    return { info, tables: await loadTables(database, signal) };
  } catch (error) {
    if (hasReason(error, "DATABASE_NOT_FOUND")) return { tables: [] };
    throw error;
  }
}
