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

/** Views are left without columns, since one that is broken would fail the whole statement. */
const COLUMNS = `
  SELECT t.name AS owner, t.wr, c.name, c.type, c.pk, c.hidden
  FROM pragma_table_list AS t LEFT JOIN pragma_table_xinfo(iif(t.type = 'view', '', t.name)) AS c ON c.hidden != 1
  WHERE t.schema = 'main' AND t.type != 'shadow' AND t.name NOT GLOB 'sqlite_*' ORDER BY t.name, c.cid`;

/** A database that does not exist has no `info`. */
export async function loadSchema(database: Database, signal: AbortSignal): Promise<{ info?: SqlDatabaseInfo; tables: TableSchema[] }> {
  try {
    const [{ info }, rows] = await Promise.all([
      db.raw.send(Sql.method.describe, { database: database.name }, { signal }),
      database.query<{ owner: string; wr: number; name: string; type: string; pk: number; hidden: number | null }>(COLUMNS, [], { signal }),
    ]);
    const tables = [...new Set(rows.map(({ owner }) => owner))].map((table) => {
      const own = rows.filter(({ owner, hidden }) => owner === table && hidden !== null);
      const rowid = ["rowid", "_rowid_", "oid"].filter((alias) => !own.some(({ name }) => name.toLowerCase() === alias)).slice(0, 1);
      const identity = own[0]?.wr === 0 ? rowid : own.filter(({ pk }) => pk > 0).map(({ name }) => name);
      return { name: table, identity, columns: own.map(({ name, type, hidden }) => ({ name, type, isGenerated: hidden !== 0 })) };
    });
    return { info, tables };
  } catch (error) {
    if (hasReason(error, "DATABASE_NOT_FOUND")) return { tables: [] };
    throw error;
  }
}
