"""The synchronous client, whose methods wait for the answer."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Literal, overload

from . import _arguments, _native
from ._answers import DeletedUser, Entry, Page, Rows, TransactionOutcome, page_of
from ._arguments import Call, Parameters, RequestId, Statement, Text
from ._compare import Compare
from ._errors import CirrusError
from ._native import Operation
from ._streams import Live, Watch


def connect(
    endpoints: str | Iterable[str] | None = None,
    *,
    timeout: float = 10.0,
    cluster: str | None = None,
    credentials: str | os.PathLike[str] | None = None,
    token: str | None = None,
    password: tuple[str, str] | None = None,
) -> Client:
    """Connects to a cluster.

    `endpoints` are the addresses of some nodes, as "host:port,host:port" or as a list. One reachable node is enough, since it reports the
    addresses of all others. No request takes longer than `timeout` seconds. `cluster` is the id of the expected cluster, which
    `cirrus status` shows. The nodes of any other cluster refuse every request. If `endpoints` or `cluster` is missing, the environment
    variable CIRRUS_ENDPOINTS or CIRRUS_CLUSTER is used.

    `credentials` turns TLS on: it is a directory with the cluster's ca.crt, and perhaps with a certificate from `cirrus cert issue`.
    `token`, or `password` as (account, password), counts before that certificate. The defaults come from CIRRUS_CREDENTIALS, CIRRUS_TOKEN,
    and CIRRUS_ACCOUNT with CIRRUS_PASSWORD.
    """
    request = _native.connect(_arguments.endpoints(endpoints), timeout, _arguments.cluster(cluster), credentials, token, password)
    return Client(request.wait())


class Client:
    """A client of one cluster, created by `connect`. Threads can share it.

    The client sends each request to the node that leads the key's shard. If a node fails, the client sends the request again, but a write
    takes effect only once. If the client gives up on a request, it raises a `CirrusError`. To be able to repeat a write
    after that, pass `request_id=RequestId.new()`, and use the same id again.
    """

    def __init__(self, connection: _native.Connection) -> None:
        self._connection = connection

    def set_token(self, token: str) -> None:
        """Replaces the token of all later requests, for example before the present one expires."""
        self._connection.set_token(token)

    def with_timeout(self, timeout: float) -> Client:
        """The same client, with another timeout in seconds for its requests. Both clients use the same connections."""
        return Client(self._connection.with_timeout(timeout))

    def without_pipelining(self) -> Client:
        """The same client, but each request is a gRPC call of its own. By default, concurrent requests share a stream, which is faster."""
        return Client(self._connection.without_pipelining())

    def get(self, key: Text, *, consistency: str | None = None) -> bytes | None:
        """The value of a key, or None if it has none.

        `consistency` determines how recent the value must be: "linearizable" (the default), "lease" or "stale".
        """
        found = self._connection.get(key, consistency).wait()
        return None if found is None else found.value

    def get_entry(self, key: Text, *, consistency: str | None = None) -> Entry | None:
        """The value of a key with its version, expiry and flags, or None if it has none."""
        return self._connection.get(key, consistency).wait()

    def get_many(self, keys: Iterable[Text]) -> list[Entry | None]:
        """What `get_entry` returns for each key, in the same order. All keys are read at one moment, in any shards."""
        return self._connection.get_many(_arguments.key_list(keys)).wait()

    @overload
    def put(
        self,
        key: Text,
        value: Text,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        flags: int = 0,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        return_previous: Literal[False] = False,
        request_id: RequestId | None = None,
    ) -> int: ...

    @overload
    def put(self, key: Text, value: Text, *, return_previous: Literal[True], **options: Any) -> Entry | None: ...

    def put(self, key: Text, value: Text, *, request_id: RequestId | None = None, **options: Any) -> int | Entry | None:
        """Stores a value, and returns its version. With `return_previous`, returns the previous entry or None instead.

        The value expires after `ttl` seconds. With `keep_ttl`, a key that has a value keeps its expiry. `flags` is stored with the value.

        Raises `ConditionFailed` if the key already has a value (`if_absent`), has none (`if_present`), or does not have this version
        (`if_version`).
        """
        operation = Operation.put(key, value, **options)
        return self._connection.send(operation, request_id).wait()

    @overload
    def delete(
        self, key: Text, *, if_version: int | None = None, return_previous: Literal[False] = False, request_id: RequestId | None = None
    ) -> bool: ...

    @overload
    def delete(self, key: Text, *, return_previous: Literal[True], **options: Any) -> Entry | None: ...

    def delete(self, key: Text, *, request_id: RequestId | None = None, **options: Any) -> bool | Entry | None:
        """Removes a key, and returns whether it had a value. With `return_previous`, returns the removed entry or None instead.

        With `if_version`, raises `ConditionFailed` if the version differs.
        """
        operation = Operation.delete(key, **options)
        return self._connection.send(operation, request_id).wait()

    def incr(self, key: Text, delta: int = 1, *, ttl: float | None = None, request_id: RequestId | None = None) -> int:
        """Adds `delta` to a 64-bit number, and returns the sum.

        A key without a value counts as 0. In that case, the new value expires after `ttl` seconds.
        """
        operation = Operation.incr(key, delta, ttl=ttl)
        return self._connection.send(operation, request_id).wait()

    def expire(self, key: Text, ttl: float, *, if_version: int | None = None, request_id: RequestId | None = None) -> int | None:
        """Lets a key's value expire `ttl` seconds from now. Returns the value's new version, or None if the key has no value.

        With `if_version`, raises `ConditionFailed` if the version differs.
        """
        operation = Operation.expire(key, ttl, if_version=if_version)
        return self._connection.send(operation, request_id).wait()

    def persist(self, key: Text, *, if_version: int | None = None, request_id: RequestId | None = None) -> int | None:
        """Like `expire`, but removes the key's TTL."""
        operation = Operation.persist(key, if_version=if_version)
        return self._connection.send(operation, request_id).wait()

    def batch(self, operations: Iterable[Operation], *, request_id: RequestId | None = None) -> list[Any]:
        """Executes writes in order, in any shards: all take effect, or none. Returns the result of each write."""
        return self._connection.batch(list(operations), request_id).wait()

    def transact(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        request_id: RequestId | None = None,
    ) -> TransactionOutcome:
        """Runs `then` if all comparisons hold, and `otherwise` if not, as one atomic step in any shards."""
        answer = self._connection.transact(list(when), list(then), list(otherwise), request_id).wait()
        return TransactionOutcome(*answer)

    def scan(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text = b"",
        limit: int | None = None,
        reverse: bool = False,
        cursor: Text | None = None,
        consistency: str | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """The keys that begin with `prefix`, from `start` (inclusive) to `end` (exclusive), in byte order. Each key comes with its value.

        The pairs are read page by page during the iteration, so later pages may contain newer values. With `reverse`, the same
        range is read in descending order. `cursor` comes from `scan_page`.
        """
        return _items(self._connection.scan(prefix, start, end, limit, reverse, cursor, False, consistency))

    def keys(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text = b"",
        limit: int | None = None,
        reverse: bool = False,
        cursor: Text | None = None,
        consistency: str | None = None,
    ) -> Iterator[bytes]:
        """Like `scan`, but without the values."""
        return _items(self._connection.scan(prefix, start, end, limit, reverse, cursor, True, consistency))

    def scan_page(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text = b"",
        limit: int,
        reverse: bool = False,
        cursor: Text | None = None,
        consistency: str | None = None,
    ) -> Page:
        """Like `scan`, but returns a list of up to `limit` pairs, and the `cursor` of the next page."""
        pages = self._connection.scan(prefix, start, end, _arguments.page_limit(limit), reverse, cursor, False, consistency)
        return page_of(list(_items(pages)), limit)

    def count(self, prefix: Text = b"", *, start: Text = b"", end: Text = b"", consistency: str | None = None) -> int:
        """The number of keys that `scan` would return. The cluster reads every key, but sends none."""
        return self._connection.count(prefix, start, end, consistency).wait()

    def delete_range(
        self,
        prefix: Text = b"",
        *,
        start: Text | None = None,
        end: Text | None = None,
        all: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Deletes the keys that `scan` would return, and returns their number. Without a prefix or both bounds, `all` is required.

        Each step is atomic, but the whole deletion is not. After each step, `progress` gets the number of keys that are gone so far.
        """
        if prefix and (start, end) != (None, None):
            raise ValueError("pass a prefix or bounds, not both")
        deletion = self._connection.delete_range(prefix, start or b"", end or b"", all)
        deleted = 0
        while (total := deletion.step().wait()) is not None:
            deleted = total
            if progress is not None:
                progress(deleted)
        return deleted

    def list_users(self) -> Iterator[bytes]:
        """The users who have a key with a hash tag, a database, a timer or a message, in byte order. They are fetched page by page."""
        cursor = b""
        while True:
            users, cursor = self._connection.list_users(cursor).wait()
            yield from users
            if not cursor:
                return

    def delete_user(self, user: Text) -> DeletedUser:
        """Deletes a user's keys, databases and timers, in atomic steps. After an error, call this again to delete the rest."""
        return DeletedUser(*self._connection.delete_user(user).wait())

    def call(
        self,
        procedure: str,
        *arguments: Any,
        keys: Sequence[Text] | None = None,
        as_bytes: bool = False,
        consistency: str | None = None,
        request_id: RequestId | None = None,
    ) -> Any:
        """Runs a procedure, "library.function", and returns its result: `call("shop.reserve", key, 5, {"colour": "red"})`.

        The first argument is the key. To pass several keys, use `keys=[...]` instead. Arguments and results can be None, bool, int, float,
        str, bytes, list and dict. A string in the result is returned as str if it is valid UTF-8, and otherwise as bytes. With `as_bytes`,
        all strings are returned as bytes. `consistency` is only allowed for procedures that are declared read-only.
        """
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return self._connection.call(procedure, keys, arguments, as_bytes, consistency, request_id).wait()

    def call_many(self, calls: Iterable[Call], *, as_bytes: bool = False, consistency: str | None = None) -> list[Any]:
        """Runs calls concurrently, up to 256 at a time: `call_many([("shop.reserve", key, 5), ("bank.pay", [payer, payee], 30)])`.

        Returns each call's result, in the order of `calls`. A call that fails has its `CirrusError` there instead, and does not stop the
        others. Each call is atomic by itself, has its own timeout, and may take effect before or after any other.
        """
        return self._connection.call_many(calls, as_bytes, consistency).wait()

    def live_call(self, procedure: str, *arguments: Any, keys: Sequence[Text] | None = None, as_bytes: bool = False) -> Live[Any]:
        """Like `call`, for a read-only procedure. It runs again whenever something that it has read changes."""
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return Live(self._connection.live_call(procedure, keys, arguments, as_bytes), lambda result: result)

    def watch(self, prefix: Text = b"", *, position: str = "") -> Watch:
        """The changes of the keys that begin with `prefix`, from now on or from an earlier watch's `position`. Each comes once."""
        return Watch(*self._connection.watch(prefix, position).wait())

    def watch_key(self, key: Text, *, position: str = "") -> Watch:
        """Like `watch`, for exactly one key."""
        return Watch(*self._connection.watch_key(key, position).wait())

    def upload(self, name: str, source: Text) -> int:
        """Stores Lua source as the next version of a library, activates this version, and returns its number."""
        return self._connection.upload(name, source).wait()

    def sql(self, user: Text, dbname: str, dbfile: int = 0) -> Database:
        """A user's SQLite database. The first write creates it."""
        return Database(self._connection, (user, dbname, dbfile))


class Database:
    """A SQLite database, returned by `Client.sql`."""

    def __init__(self, connection: _native.Connection, name: tuple[Text, str, int]) -> None:
        self._connection = connection
        self._name = name

    def execute(self, sql: str, parameters: Parameters = (), *, request_id: RequestId | None = None) -> Rows:
        """Runs one statement: `execute("INSERT INTO t VALUES (?, ?)", [1, b"x"])`."""
        return self.transaction([(sql, parameters)], request_id=request_id)[0]

    def transaction(self, statements: Iterable[Statement], *, request_id: RequestId | None = None) -> list[Rows]:
        """Runs statements in order. Either all of them take effect, or none does. Each is a str, or a tuple of a str and its parameters."""
        answers = self._connection.execute(*self._name, _arguments.statements(statements), request_id).wait()
        return [Rows(*answer) for answer in answers]

    def insert_many(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> int:
        """Inserts rows, and returns their number: `insert_many("orders", ["item", "price"], [("shoes", 80), ("hat", 25.5)])`.

        The rows are inserted in order, in steps of up to 5,000 rows, 12,000 values and 1 MiB. Each step is a transaction with its own
        timeout, but the whole insert is not atomic. If a step fails, the `CirrusError` has the rows of the earlier steps in
        `metadata["inserted_rows"]`.
        """
        return self._connection.insert_many(*self._name, table, _arguments.column_list(columns), rows).wait()

    @contextmanager
    def begin(self) -> Iterator[Connection]:
        """A transaction that spans requests: `with notes.begin() as tx: tx.execute(...)`. It commits unless the block raises.

        The database's other writers wait for it. After a failover or 5 idle seconds, it fails with the reason "TRANSACTION_ABORTED".
        """
        with self.connect() as connection:
            connection.execute("BEGIN")
            connection._needs_transaction = True
            yield connection
            connection.execute("COMMIT")

    def connect(self) -> Connection:
        """Returns a connection, on which BEGIN, COMMIT, pragmas and temporary tables work as in SQLite."""
        return Connection(self._connection.sql_connection(*self._name))

    def query(self, sql: str, parameters: Parameters = (), *, consistency: str | None = None) -> Rows:
        """Runs a statement that only reads. With the consistency "stale", any replica may answer."""
        return Rows(*self._connection.query(*self._name, (sql, parameters), consistency).wait()[0])

    def live(self, sql: str, parameters: Parameters = ()) -> Live[Rows]:
        """Like `query`, but runs again whenever the database changes: `for rows in notes.live("SELECT * FROM notes"): ...`."""
        return Live(self._connection.live_query(*self._name, (sql, parameters)), lambda answers: Rows(*answers[0]))


class Connection:
    """A connection to one database, returned by `Database.connect` and `Database.begin`. A `with` block closes it."""

    def __init__(self, native: _native.SqlConnection) -> None:
        self._native = native
        self._needs_transaction = False

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """Runs one statement, and returns its rows. Outside a transaction, it commits by itself."""
        return Rows(*self._native.execute((sql, parameters), self._needs_transaction).wait()[0])

    def close(self) -> None:
        """Rolls back an open transaction, and drops temporary tables."""
        self._native.close().wait()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        # The leader does the same once the connection is idle, and this error would hide the block's own outcome.
        with suppress(CirrusError):
            self.close()


def _items(pages: _native.Pages) -> Iterator[Any]:
    while (page := pages.next().wait()) is not None:
        yield from page
