import { type Bytes, toBytes, toTextIfValid } from "./bytes.js";
import { CirrusError } from "./error.js";
import { KeyValue } from "./generated/application/cirrus/v1/key_value_pb.js";
import type { RequestOptions } from "./options.js";
import type { RawClient } from "./raw.js";

/** What `deleteUser` has deleted. */
export interface DeletedUser {
  keys: number;
  databases: number;
  /** Includes the user's messages to itself. */
  timers: number;
}

export async function* listUsers(raw: RawClient, options: RequestOptions): AsyncGenerator<Bytes, void, undefined> {
  let cursor: Uint8Array = new Uint8Array();
  do {
    const page = await raw.send(KeyValue.method.listUsers, { cursor }, options);
    yield* page.users.map(toTextIfValid);
    cursor = page.cursor;
  } while (cursor.length > 0);
}

export async function deleteUser(raw: RawClient, user: Bytes, options: RequestOptions): Promise<DeletedUser> {
  const sendStep = () => raw.send(KeyValue.method.deleteUser, { user: toBytes(user) }, options);
  const deleted = { keys: 0, databases: 0, timers: 0 };
  let step = await sendStep();
  for (;;) {
    deleted.keys += Number(step.keys);
    deleted.databases += Number(step.databases);
    deleted.timers += Number(step.timers);
    if (!step.more) return deleted;
    step = await sendStep().catch(failAfterEarlierSteps);
  }
}

/** Without this, the error of one step would suggest that nothing was deleted. */
function failAfterEarlierSteps(error: unknown): never {
  if (!(error instanceof CirrusError)) throw error;
  const message = `${error.message}; the user is partly deleted, so repeat the deletion to finish it`;
  throw new CirrusError(error.code, message, { ...error, cause: error.cause });
}
