import { malformedAnswer } from "../error.js";
import { Sql, type SqlDatabase } from "../generated/application/cirrus/v1/sql_pb.js";
import { LiveQuery } from "../live/query.js";
import type { LiveStream } from "../live/stream.js";
import { encodeConsistency, type ReadOptions, type RequestOptions } from "../options.js";
import type { RawClient } from "../raw.js";
import { Connection } from "./connection.js";
import { insertMany, type RowValues } from "./insert.js";
import { decodeResult, encodeStatement, onlyResult, type Params, type Row, type Statement, type StatementResult } from "./statement.js";

/** One SQLite database of one user. The first write creates it. The type `Shape` of a row is the caller's claim, and is not checked. */
export class Database {
  readonly #raw: RawClient;
  readonly #live: LiveStream;

  constructor(
    readonly name: SqlDatabase,
    raw: RawClient,
    live: LiveStream,
  ) {
    this.#raw = raw;
    this.#live = live;
  }

  /**
   * Runs a statement that may write.
   *
   * @example
   * const { lastInsertRowid } = await notes.execute("INSERT INTO notes (text) VALUES (?)", ["Buy paper"]);
   */
  async execute<Shape = Row>(sql: string, params: Params = [], options: RequestOptions = {}): Promise<StatementResult<Shape>> {
    const request = { database: this.name, statements: [encodeStatement({ sql, params })] };
    return onlyResult((await this.#raw.send(Sql.method.execute, request, options)).results);
  }

  /**
   * Runs several statements: all take effect, or none.
   *
   * @example
   * await notes.transaction(["DELETE FROM notes", { sql: "INSERT INTO notes (text) VALUES (:text)", params: { text: "Begin again" } }]);
   */
  async transaction(statements: readonly (string | Statement)[], options: RequestOptions = {}): Promise<StatementResult[]> {
    const encoded = statements.map((statement) => encodeStatement(typeof statement === "string" ? { sql: statement } : statement));
    const { results } = await this.#raw.send(Sql.method.execute, { database: this.name, statements: encoded }, options);
    return results.map((result) => decodeResult(result));
  }

  /**
   * Inserts rows into a table, and returns their number. Each row has one value for each of `columns`. The names are quoted, so they may
   * contain any character.
   *
   * The rows are inserted in order, in steps of up to 5,000 rows, 12,000 values and 1 MiB. Each step is a transaction with its own timeout,
   * but the whole insert is not atomic. The first step that fails ends the insert, and its `CirrusError` has the number of rows in the
   * earlier steps as `metadata.inserted_rows`. A row of the wrong length or with an unsupported value throws a `TypeError` or a
   * `RangeError` before any step.
   *
   * @example
   * await notes.insertMany("notes", ["text", "stars"], [["Buy paper", 3], ["Write to Charles", 5]]);
   */
  insertMany(table: string, columns: readonly string[], rows: Iterable<RowValues>, options: RequestOptions = {}): Promise<number> {
    return insertMany(table, columns, rows, (statements) => this.transaction(statements, options));
  }

  /**
   * Runs a function in a transaction that spans requests, and commits unless it throws. The database's other writers wait meanwhile.
   * After a failover or 5 idle seconds, it fails with the reason "TRANSACTION_ABORTED", and nothing is written.
   *
   * @example
   * await notes.begin(async (tx) => {
   *   const rows = await tx.query("SELECT text FROM notes");
   *   await tx.execute("INSERT INTO notes (text) VALUES (?)", [`Note ${rows.length + 1}`]);
   * });
   */
  async begin<T>(work: (transaction: Connection) => Promise<T>, options: RequestOptions = {}): Promise<T> {
    const connection = new Connection(this.name, this.#raw, true);
    try {
      await connection.execute("BEGIN", [], options);
      const value = await work(connection);
      await connection.execute("COMMIT", [], options);
      return value;
    } finally {
      // The leader does the same once the connection is idle, and this error would hide the transaction's own outcome.
      await connection.close().catch(() => undefined);
    }
  }

  /**
   * Returns a connection. Nothing is sent until its first statement.
   *
   * @example
   * const connection = notes.connect();
   * await connection.execute("PRAGMA foreign_keys = ON");
   */
  connect(): Connection {
    return new Connection(this.name, this.#raw, false);
  }

  /**
   * Returns the rows of a statement that only reads.
   *
   * @example
   * const rows = await notes.query<{ text: string }>("SELECT text FROM notes WHERE stars > ?", [3]);
   */
  async query<Shape = Row>(sql: string, params: Params = [], options: ReadOptions = {}): Promise<Shape[]> {
    const request = { database: this.name, statements: [encodeStatement({ sql, params })], consistency: encodeConsistency(options) };
    return onlyResult<Shape>((await this.#raw.send(Sql.method.query, request, options)).results).rows;
  }

  /**
   * Describes a query whose rows stay current. Nothing is sent until somebody subscribes.
   *
   * @example
   * for await (const rows of notes.liveQuery("SELECT text FROM notes")) console.log(rows);
   */
  liveQuery<Shape = Row>(sql: string, params: Params = []): LiveQuery<Shape[]> {
    const value = { database: this.name, statements: [encodeStatement({ sql, params })] };
    return new LiveQuery(this.#live, { query: { case: "sql", value } }, "rows", (result) => {
      if (result.case !== "sql") throw malformedAnswer("lacks the query's rows");
      return onlyResult<Shape>(result.value.results).rows;
    });
  }

  /**
   * Removes the database. Fails with the reason "DATABASE_NOT_FOUND" if there is none.
   *
   * @example
   * await db.database("ada", "drafts").remove();
   */
  async remove(options: RequestOptions = {}): Promise<void> {
    await this.#raw.send(Sql.method.remove, { database: this.name }, options);
  }
}
