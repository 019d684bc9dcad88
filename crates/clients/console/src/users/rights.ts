import { Access } from "cirrus-db/v1/access";
import type { SqlDatabase } from "cirrus-db/v1/sql";
import { db } from "../session";

type Resource = { key: Uint8Array } | { prefix: Uint8Array } | { database: SqlDatabase };

/** Asks the node what it would decide. Unlike a try, this leaves no denial in the audit log. */
export async function may(action: "read" | "write", resource: Resource): Promise<boolean> {
  return (await db.raw.send(Access.method.testAccess, { action, ...resource })).allowed;
}
