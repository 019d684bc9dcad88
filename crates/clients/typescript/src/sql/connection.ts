import { create } from "@bufbuild/protobuf";
import { CirrusError, errorOfFailure, withOutcome } from "../error.js";
import {
  Sql,
  type SqlConnection,
  type SqlDatabase,
  SqlResultSchema,
  type SqlRunRequest,
} from "../generated/application/cirrus/v1/sql_pb.js";
import type { RequestOptions } from "../options.js";
import type { RawClient } from "../raw.js";
import { decodeResult, encodeStatement, type Params, type Row, type StatementResult } from "./statement.js";

/**
 * Runs statements one by one, as a connection to SQLite does: BEGIN and COMMIT work, and it remembers pragmas, temporary tables and
 * `last_insert_rowid()`. It belongs to no node, and costs nothing while it is idle.
 */
export class Connection {
  readonly #raw: RawClient;
  readonly #database: SqlDatabase;
  /** If so, a statement after the end of the first transaction fails, instead of committing by itself. */
  readonly #isOneTransaction: boolean;
  #state: SqlConnection | undefined;
  #previous: Promise<unknown> = Promise.resolve();

  constructor(database: SqlDatabase, raw: RawClient, isOneTransaction: boolean) {
    this.#database = database;
    this.#raw = raw;
    this.#isOneTransaction = isOneTransaction;
  }

  /** Whether a transaction has begun, and has not been ended. */
  get inTransaction(): boolean {
    return Boolean(this.#state?.transaction);
  }

  /** Runs a statement, after the earlier ones. */
  execute<Shape = Row>(sql: string, params: Params = [], options: RequestOptions = {}): Promise<StatementResult<Shape>> {
    return this.#inTurn(async () => {
      if (this.#isOneTransaction && this.#state !== undefined && !this.inTransaction) {
        throw new CirrusError("ABORTED", "the transaction has ended already", { reason: "TRANSACTION_ABORTED" });
      }
      const result = await this.#run({ case: "statement", value: encodeStatement({ sql, params }) }, options);
      return decodeResult<Shape>(result ?? create(SqlResultSchema));
    });
  }

  /** Runs a statement, and returns its rows. */
  async query<Shape = Row>(sql: string, params: Params = [], options: RequestOptions = {}): Promise<Shape[]> {
    return (await this.execute<Shape>(sql, params, options)).rows;
  }

  /** Rolls back an open transaction, and drops temporary tables. */
  close(options: RequestOptions = {}): Promise<void> {
    return this.#inTurn(async () => {
      if (this.#state?.handle.length) await this.#run({ case: "close", value: true }, options);
    });
  }

  #inTurn<T>(work: () => Promise<T>): Promise<T> {
    return (this.#previous = this.#previous.then(work, work));
  }

  async #run(action: SqlRunRequest["action"], options: RequestOptions) {
    const request = { database: this.#database, connection: this.#state ?? {}, action };
    const { connection, result, failure } = await this.#raw.send(Sql.method.run, request, options);
    this.#state = connection;
    if (failure) throw withOutcome(errorOfFailure(failure), failure.reason === "OUTCOME_UNKNOWN");
    return result;
  }
}
