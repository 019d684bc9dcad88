"""The synchronous client, whose methods wait for the answer."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from . import _arguments, _native
from ._answers import Entry, Rows
from ._arguments import Parameters, Statement, Text
from ._errors import CirrusError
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
    takes effect only once. If the client gives up on a request, it raises a `CirrusError`.
    """

    def __init__(self, connection: _native.Connection) -> None:
        self._connection = connection

    def set_token(self, token: str) -> None:
        """Replaces the token of all later requests, for example before the present one expires."""
        self._connection.set_token(token)

    def with_timeout(self, timeout: float) -> Client:
        """The same client, with another timeout in seconds for its requests. Both clients use the same connections."""
        return Client(self._connection.with_timeout(timeout))

    def get(self, key: Text, *, consistency: str | None = None) -> bytes | None:
        """The value of a key, or None if it has none.

        `consistency` determines how recent the value must be: "linearizable" (the default), "lease" or "stale".
        """
        found = self._connection.get(key, consistency).wait()
        return found and found[0]

    def get_entry(self, key: Text, *, consistency: str | None = None) -> Entry | None:
        """The value of a key with its version, expiry and flags, or None if it has none."""
        found = self._connection.get(key, consistency).wait()
        return found and Entry(*found)

    def put(
        self,
        key: Text,
        value: Text,
        *,
        ttl: float | None = None,
        flags: int = 0,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
    ) -> int:
        """Stores a value, and returns its version. The value expires after `ttl` seconds.

        Raises `ConditionFailed` if the key already has a value (`if_absent`), has none (`if_present`), or does not have this version
        (`if_version`).
        """
        return self._connection.put(key, value, ttl, flags, if_absent, if_present, if_version).wait()

    def delete(self, key: Text, *, if_version: int | None = None) -> bool:
        """Removes a key, and returns whether it had a value. With `if_version`, it raises `ConditionFailed` if the version differs."""
        return self._connection.delete(key, if_version).wait()

    def incr(self, key: Text, delta: int = 1, *, ttl: float | None = None) -> int:
        """Adds `delta` to a 64-bit number, and returns the sum.

        A key without a value counts as 0. In that case, the new value expires after `ttl` seconds.
        """
        return self._connection.incr(key, delta, ttl).wait()

    def scan(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text = b"",
        limit: int | None = None,
        consistency: str | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """The keys that begin with `prefix`, from `start` (inclusive) to `end` (exclusive), in byte order. Each key comes with its value.

        The pairs are read page by page during the iteration, so later pages may contain newer values.
        """
        return _items(self._connection.scan(prefix, start, end, limit, False, consistency))

    def keys(
        self,
        prefix: Text = b"",
        *,
        start: Text = b"",
        end: Text = b"",
        limit: int | None = None,
        consistency: str | None = None,
    ) -> Iterator[bytes]:
        """Like `scan`, but without the values."""
        return _items(self._connection.scan(prefix, start, end, limit, True, consistency))

    def call(
        self,
        procedure: str,
        *arguments: Any,
        keys: Sequence[Text] | None = None,
        as_bytes: bool = False,
        consistency: str | None = None,
    ) -> Any:
        """Runs a procedure, "library.function", and returns its result: `call("shop.reserve", key, 5, {"colour": "red"})`.

        The first argument is the key. To pass several keys, use `keys=[...]` instead. Arguments and results can be None, bool, int, float,
        str, bytes, list and dict. A string in the result is returned as str if it is valid UTF-8, and otherwise as bytes. With `as_bytes`,
        all strings are returned as bytes. `consistency` is only allowed for procedures that are declared read-only.
        """
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return self._connection.call(procedure, keys, arguments, as_bytes, consistency).wait()

    def live_call(self, procedure: str, *arguments: Any, keys: Sequence[Text] | None = None, as_bytes: bool = False) -> Live[Any]:
        """Like `call`, for a read-only procedure. It runs again whenever something that it has read changes."""
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return Live(self._connection.live_call(procedure, keys, arguments, as_bytes), lambda result: result)

    def watch(self, prefix: Text = b"", *, position: str = "") -> Watch:
        """The changes of the keys that begin with `prefix`, from now on or from an earlier watch's `position`. Each comes once."""
        return Watch(*self._connection.watch(prefix, position).wait())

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

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """Runs one statement: `execute("INSERT INTO t VALUES (?, ?)", [1, b"x"])`."""
        return self.transaction([(sql, parameters)])[0]

    def transaction(self, statements: Iterable[Statement]) -> list[Rows]:
        """Runs statements in order. Either all of them take effect, or none does. Each is a str, or a tuple of a str and its parameters."""
        answers = self._connection.execute(*self._name, _arguments.statements(statements)).wait()
        return [Rows(*answer) for answer in answers]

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
