import { create } from "@bufbuild/protobuf";
import { type Bytes, type Key, toBytes } from "./bytes.js";
import { type Call, type Outcomes, settleAll, type UncheckedCall } from "./call-many.js";
import { deleteRange, type DeleteRangeOptions } from "./delete-range.js";
import { type Entry, entryOf } from "./entry.js";
import { CirrusError, malformedAnswer, withOutcome } from "./error.js";
import { KeyValue } from "./generated/application/cirrus/v1/key_value_pb.js";
import { Procedures as ProceduresService } from "./generated/application/cirrus/v1/procedures_pb.js";
import { SqlDatabaseSchema } from "./generated/application/cirrus/v1/sql_pb.js";
import { LiveQuery } from "./live/query.js";
import { LiveStream } from "./live/stream.js";
import { type BatchOperation, decodeResults, Operation, type Results } from "./operation.js";
import { type CirrusOptions, encodeConsistency, type ReadOptions, type RequestOptions } from "./options.js";
import type { AnyProcedures, ArgsAndOptions, CallOptions, Keys, ReadOnlyName, ResultOptions, Signature } from "./procedures.js";
import { callRequest } from "./procedures.js";
import { RawClient } from "./raw.js";
import { count, type KeyRange, type Page, scan, type ScanOptions, scanPage } from "./scan.js";
import { Database } from "./sql/database.js";
import { type Branch, encodeBranch, type Transaction, type TransactionOutcome } from "./transaction.js";
import { Nodes } from "./transport/nodes.js";
import { type DeletedUser, deleteUser, listUsers } from "./users.js";
import { decodeValue, type Value } from "./value.js";
import { Watch, type WatchOptions } from "./watch.js";
import * as writes from "./writes.js";

/** How many calls `callMany` runs at a time. Without pipelines, each needs a connection, and a browser has only six to a node. */
const CONCURRENT_CALLS_IN_PIPELINES = 256;
const CONCURRENT_CALLS_ALONE = 16;

/**
 * A client of one cluster. If a node fails, it repeats a request on another one, and a write still takes effect only once. Create one for
 * the whole program. It connects when it is first used, and needs no closing.
 *
 * `Procedures` is the interface that `cirrus proc types --typescript` writes. Without it, calls are not checked.
 *
 * @example
 * const db = new Cirrus({ endpoints: ["http://127.0.0.1:7181", "http://127.0.0.1:7182", "http://127.0.0.1:7183"] });
 */
export class Cirrus<Procedures extends Record<keyof Procedures, Signature> = AnyProcedures> {
  /** Sends any request of the protocol, with the same retries. */
  readonly raw: RawClient;
  readonly #nodes: Nodes;
  readonly #live: LiveStream;

  constructor(options: CirrusOptions) {
    this.#nodes = new Nodes(options);
    this.#live = new LiveStream(this.#nodes);
    this.raw = new RawClient(this.#nodes);
  }

  /**
   * Returns a key's value, if it has one.
   *
   * @example
   * const photo = await db.get("{ada}.photo");
   */
  async get(key: Key, options: ReadOptions = {}): Promise<Uint8Array | undefined> {
    return (await this.getEntry(key, options))?.value;
  }

  /**
   * Returns a key's value as text. Throws a `TypeError` if it is not UTF-8.
   *
   * @example
   * const name = (await db.getText("{ada}.name")) ?? "nobody";
   */
  async getText(key: Key, options: ReadOptions = {}): Promise<string | undefined> {
    return (await this.getEntry(key, options))?.valueText;
  }

  /**
   * Returns a key's value with its version, expiry and flags.
   *
   * @example
   * const entry = await db.getEntry("greeting");
   * if (entry) await db.put("greeting", `${entry.valueText}!`, { condition: { version: entry.version } });
   */
  async getEntry(key: Key, options: ReadOptions = {}): Promise<Entry | undefined> {
    const request = { key: toBytes(key), consistency: encodeConsistency(options) };
    const answer = await this.raw.send(KeyValue.method.get, request, options);
    return entryOf(request.key, answer);
  }

  /**
   * Reads several keys at one moment, in any shards, and returns their entries in the same order.
   *
   * @example
   * const [ada, bob] = await db.getMany(["user:ada", "user:bob"]);
   */
  async getMany(keys: readonly Key[], options: RequestOptions = {}): Promise<(Entry | undefined)[]> {
    // The cluster refuses an empty transaction.
    if (keys.length === 0) return [];
    try {
      return (await this.transact({ when: [], then: keys.map(Operation.get) }, options)).results;
    } catch (error) {
      // A transaction counts as a write, but this one cannot have taken effect.
      throw error instanceof CirrusError ? withOutcome(error, false) : error;
    }
  }

  /**
   * Stores a value, and returns its version. A condition that does not hold is an error.
   *
   * @example
   * await db.put("lock", "mine", { condition: "absent", ttlMs: 60_000 });
   */
  put(key: Key, value: Bytes, options?: writes.PutOptions & RequestOptions & { returnPrevious?: false }): Promise<number>;
  put(key: Key, value: Bytes, options: writes.PutOptions & RequestOptions & writes.ReturnPrevious): Promise<Entry | undefined>;
  async put(key: Key, value: Bytes, options: writes.PutOptions & RequestOptions & { returnPrevious?: boolean } = {}) {
    const request = writes.putRequest(key, value, options);
    request.returnPrevious = options.returnPrevious ?? false;
    const answer = await this.raw.send(KeyValue.method.put, request, options);
    const version = writes.putResult(answer);
    return request.returnPrevious ? writes.previousEntry(request.key, answer) : version;
  }

  /**
   * Removes a key, and returns whether it had a value. A condition that does not hold is an error.
   *
   * @example
   * await db.delete("lock", { condition: { version } });
   */
  delete(key: Key, options?: writes.DeleteOptions & RequestOptions & { returnPrevious?: false }): Promise<boolean>;
  delete(key: Key, options: writes.DeleteOptions & RequestOptions & writes.ReturnPrevious): Promise<Entry | undefined>;
  async delete(key: Key, options: writes.DeleteOptions & RequestOptions & { returnPrevious?: boolean } = {}) {
    const request = writes.deleteRequest(key, options);
    request.returnPrevious = options.returnPrevious ?? false;
    const answer = await this.raw.send(KeyValue.method.delete, request, options);
    const existed = writes.deleteResult(answer, options);
    return request.returnPrevious ? writes.previousEntry(request.key, answer) : existed;
  }

  /**
   * Deletes the keys of a prefix or a range, and returns their number. Each step is atomic, but the whole deletion is not.
   *
   * @example
   * await db.deleteRange({ prefix: "tmp/", progress: (deleted) => console.log(deleted) });
   */
  deleteRange(options: DeleteRangeOptions): Promise<number> {
    return deleteRange(this.raw, options);
  }

  /** Yields the users who have a key with a hash tag, a database, a timer or a message, in byte order. UTF-8 names are strings. */
  listUsers(options: RequestOptions = {}): AsyncGenerator<Bytes, void, undefined> {
    return listUsers(this.raw, options);
  }

  /** Deletes a user's keys, databases and timers. Each step is atomic, and has its own timeout. */
  deleteUser(user: Bytes, options: RequestOptions = {}): Promise<DeletedUser> {
    return deleteUser(this.raw, user, options);
  }

  /**
   * Lets a key's value expire `ttlMs` from now. Returns the value's new version, if the key has a value.
   *
   * @example
   * await db.expire("session", 3_600_000);
   */
  async expire(key: Key, ttlMs: number, options: writes.ExpireOptions & RequestOptions = {}): Promise<number | undefined> {
    return writes.expireResult(await this.raw.send(KeyValue.method.expire, writes.expireRequest(key, ttlMs, options), options), options);
  }

  /** Like `expire`, but removes the key's TTL. */
  async persist(key: Key, options: writes.ExpireOptions & RequestOptions = {}): Promise<number | undefined> {
    return writes.expireResult(await this.raw.send(KeyValue.method.expire, writes.persistRequest(key, options), options), options);
  }

  /**
   * Adds to a number of 64 bits, and returns the sum. A key without a value counts as 0.
   *
   * @example
   * const visits = await db.increment("visits");
   */
  async increment(key: Key, delta: number | bigint = 1, options: writes.IncrementOptions & RequestOptions = {}): Promise<bigint> {
    return (await this.raw.send(KeyValue.method.increment, writes.incrementRequest(key, delta, options), options)).value;
  }

  /**
   * Executes writes in order, in any shards: all take effect, or none. Returns the result of each.
   *
   * @example
   * const [version, orders] = await db.batch([Operation.put("{ada}.order", "open"), Operation.increment("orders")]);
   */
  async batch<const Operations extends readonly BatchOperation[]>(
    operations: Operations,
    options: RequestOptions = {},
  ): Promise<Results<Operations>> {
    const request = { operations: operations.map((operation) => ({ operation: operation.request })) };
    return decodeResults(operations, (await this.raw.send(KeyValue.method.batch, request, options)).results);
  }

  /**
   * Compares, and then runs one of two lists of operations, as one atomic step.
   *
   * @example
   * const { succeeded } = await db.transact({
   *   when: [Compare.valueEquals("{ada}.order", "open")],
   *   then: [Operation.put("{ada}.order", "paid"), Operation.increment("{ada}.credit", -30)],
   * });
   */
  async transact<const Then extends Branch = [], const Otherwise extends Branch = []>(
    transaction: Transaction<Then, Otherwise>,
    options: RequestOptions = {},
  ): Promise<TransactionOutcome<Then, Otherwise>> {
    const { when, then = [], otherwise = [] } = transaction;
    const request = { compare: [...when], success: encodeBranch(then), failure: encodeBranch(otherwise) };
    const { succeeded, results } = await this.raw.send(KeyValue.method.transact, request, options);
    return { succeeded, results: decodeResults<Branch>(succeeded ? then : otherwise, results) } as TransactionOutcome<Then, Otherwise>;
  }

  /**
   * Yields entries of all shards in the order of their keys. It is not a snapshot. If a node fails, another one goes on after the last key.
   *
   * @example
   * for await (const entry of db.scan({ prefix: "user:", limit: 100 })) console.log(entry.keyText, entry.valueText);
   */
  async *scan(options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    yield* scan(this.#nodes, options);
  }

  /**
   * Like `scan`, but returns a list of up to `limit` entries, and the `cursor` of the next page.
   *
   * @example
   * const { entries, cursor } = await db.scanPage({ prefix: "log/", limit: 10, reverse: true });
   */
  async scanPage(options: ScanOptions & { limit: number }): Promise<Page> {
    return scanPage(this.#nodes, options);
  }

  /** Counts the keys of a prefix or a range. The cluster reads every key, but sends none. */
  count(options: KeyRange & ReadOptions = {}): Promise<number> {
    return count(this.#nodes, options);
  }

  /**
   * Watches the keys with a prefix. The watch has every change that is made after this has returned.
   *
   * @example
   * for await (const events of await db.watch("user:", { signal })) console.log(events);
   */
  async watch(prefix: Key, options: WatchOptions = {}): Promise<Watch> {
    return Watch.open(this.#nodes, { prefix: toBytes(prefix) }, options);
  }

  /** Like `watch`, for exactly one key. */
  async watchKey(key: Key, options: WatchOptions = {}): Promise<Watch> {
    return Watch.open(this.#nodes, { key: toBytes(key) }, options);
  }

  /**
   * Calls "library.function" with a key or a list of keys, and a list of arguments.
   *
   * @example
   * const left = await db.call("bank.transfer", ["{ada}.credit", "{bob}.credit"], [30]);
   */
  call<Name extends keyof Procedures & string>(
    procedure: Name,
    keys: Keys<Procedures[Name]>,
    ...[args, options = {}]: ArgsAndOptions<Procedures[Name], CallOptions<Procedures[Name]>>
  ): Promise<Procedures[Name]["result"]> {
    return this.#call({ procedure, keys, args, consistency: options.consistency, asBytes: options.asBytes }, options);
  }

  /**
   * Runs calls concurrently, and returns the outcome of each, in the order of `calls`. A call that fails does not stop the others. Each
   * call is atomic by itself, has its own timeout, and may take effect before or after any other. Up to 256 calls run at a time, or 16 if
   * the client does not pipeline. After an abort, the calls without a result have the signal's reason as their outcome.
   *
   * @example
   * const outcomes = await db.callMany(pages.map((page) => ({ procedure: "counters.incr", keys: page, args: [1] })));
   * for (const outcome of outcomes) console.log(outcome.status === "fulfilled" ? outcome.value : outcome.reason);
   */
  async callMany<const Calls extends readonly Call<Procedures>[]>(
    calls: Calls,
    options: RequestOptions = {},
  ): Promise<Outcomes<Procedures, Calls>> {
    const concurrency = this.#nodes.pipelining === undefined ? CONCURRENT_CALLS_ALONE : CONCURRENT_CALLS_IN_PIPELINES;
    return (await settleAll(calls, concurrency, (call) => this.#call(call, options))) as Outcomes<Procedures, Calls>;
  }

  async #call({ procedure, keys, args, consistency, asBytes }: UncheckedCall, options: RequestOptions): Promise<Value> {
    const request = callRequest(procedure, keys, args);
    request.consistency = encodeConsistency({ consistency });
    return decodeValue((await this.raw.send(ProceduresService.method.call, request, options)).value, asBytes);
  }

  /**
   * Describes a call of a read-only procedure whose result stays current. Nothing is sent until somebody subscribes.
   *
   * @example
   * for await (const credit of db.liveCall("bank.credit", "{ada}.credit")) console.log(credit);
   */
  liveCall<Name extends ReadOnlyName<Procedures>>(
    procedure: Name,
    keys: Keys<Procedures[Name]>,
    ...[args, options = {}]: ArgsAndOptions<Procedures[Name], ResultOptions>
  ): LiveQuery<Procedures[Name]["result"]> {
    const query = { case: "call", value: callRequest(procedure, keys, args) } as const;
    return new LiveQuery(this.#live, { query }, options.asBytes ? "bytes" : "text", (result) => {
      if (result.case !== "call") throw malformedAnswer("lacks the procedure's result");
      return decodeValue(result.value.value, options.asBytes);
    });
  }

  /**
   * Returns one of a user's SQLite databases, without a request.
   *
   * @example
   * const rows = await db.database("ada", "notes").query("SELECT text FROM notes");
   */
  database(user: Bytes, dbname: string, { dbfile = 0 }: { dbfile?: number } = {}): Database {
    return new Database(create(SqlDatabaseSchema, { user: toBytes(user), dbname, dbfile }), this.raw, this.#live);
  }
}
