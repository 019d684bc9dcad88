"""The client for asyncio."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Literal, overload

from . import _arguments, _native
from ._answers import DeletedUser, Entry, Page, Rows, TransactionOutcome, page_of
from ._arguments import Call, Parameters, RequestId, Statement, Text
from ._compare import Compare
from ._errors import CirrusError
from ._event_loop import answer as _answer
from ._native import Operation
from ._streams import AsyncLive, AsyncWatch


async def connect_async(
    endpoints: str | Iterable[str] | None = None,
    *,
    timeout: float = 10.0,
    cluster: str | None = None,
    credentials: str | os.PathLike[str] | None = None,
    token: str | None = None,
    password: tuple[str, str] | None = None,
) -> AsyncClient:
    """Like `connect`, but for asyncio."""
    request = _native.connect(_arguments.endpoints(endpoints), timeout, _arguments.cluster(cluster), credentials, token, password)
    return AsyncClient(await _answer(request))


class AsyncClient:
    """`Client` for asyncio. It has the same methods, but those that send a request must be awaited.

    A write may take effect even if its task is cancelled.
    """

    def __init__(self, connection: _native.Connection) -> None:
        self._connection = connection

    def set_token(self, token: str) -> None:
        """Replaces the token of all later requests, for example before the present one expires."""
        self._connection.set_token(token)

    def with_timeout(self, timeout: float) -> AsyncClient:
        """Like `Client.with_timeout`."""
        return AsyncClient(self._connection.with_timeout(timeout))

    def without_pipelining(self) -> AsyncClient:
        """Like `Client.without_pipelining`."""
        return AsyncClient(self._connection.without_pipelining())

    async def get(self, key: Text, *, consistency: str | None = None) -> bytes | None:
        """Like `Client.get`."""
        found = await _answer(self._connection.get(key, consistency))
        return None if found is None else found.value

    async def get_entry(self, key: Text, *, consistency: str | None = None) -> Entry | None:
        """Like `Client.get_entry`."""
        return await _answer(self._connection.get(key, consistency))

    async def get_many(self, keys: Iterable[Text]) -> list[Entry | None]:
        """Like `Client.get_many`."""
        return await _answer(self._connection.get_many(_arguments.key_list(keys)))

    @overload
    async def put(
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
    async def put(self, key: Text, value: Text, *, return_previous: Literal[True], **options: Any) -> Entry | None: ...

    async def put(self, key: Text, value: Text, *, request_id: RequestId | None = None, **options: Any) -> int | Entry | None:
        """Like `Client.put`."""
        operation = Operation.put(key, value, **options)
        return await _answer(self._connection.send(operation, request_id))

    @overload
    async def delete(
        self, key: Text, *, if_version: int | None = None, return_previous: Literal[False] = False, request_id: RequestId | None = None
    ) -> bool: ...

    @overload
    async def delete(self, key: Text, *, return_previous: Literal[True], **options: Any) -> Entry | None: ...

    async def delete(self, key: Text, *, request_id: RequestId | None = None, **options: Any) -> bool | Entry | None:
        """Like `Client.delete`."""
        operation = Operation.delete(key, **options)
        return await _answer(self._connection.send(operation, request_id))

    async def incr(self, key: Text, delta: int = 1, *, ttl: float | None = None, request_id: RequestId | None = None) -> int:
        """Like `Client.incr`."""
        operation = Operation.incr(key, delta, ttl=ttl)
        return await _answer(self._connection.send(operation, request_id))

    async def expire(self, key: Text, ttl: float, *, if_version: int | None = None, request_id: RequestId | None = None) -> int | None:
        """Like `Client.expire`."""
        operation = Operation.expire(key, ttl, if_version=if_version)
        return await _answer(self._connection.send(operation, request_id))

    async def persist(self, key: Text, *, if_version: int | None = None, request_id: RequestId | None = None) -> int | None:
        """Like `Client.persist`."""
        operation = Operation.persist(key, if_version=if_version)
        return await _answer(self._connection.send(operation, request_id))

    async def batch(self, operations: Iterable[Operation], *, request_id: RequestId | None = None) -> list[Any]:
        """Like `Client.batch`."""
        return await _answer(self._connection.batch(list(operations), request_id))

    async def transact(
        self,
        *,
        when: Iterable[Compare] = (),
        then: Iterable[Operation] = (),
        otherwise: Iterable[Operation] = (),
        request_id: RequestId | None = None,
    ) -> TransactionOutcome:
        """Like `Client.transact`."""
        answer = await _answer(self._connection.transact(list(when), list(then), list(otherwise), request_id))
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
    ) -> AsyncIterator[tuple[bytes, bytes]]:
        """Like `Client.scan`, but for `async for`."""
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
    ) -> AsyncIterator[bytes]:
        """Like `Client.keys`, but for `async for`."""
        return _items(self._connection.scan(prefix, start, end, limit, reverse, cursor, True, consistency))

    async def scan_page(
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
        """Like `Client.scan_page`."""
        pages = self._connection.scan(prefix, start, end, _arguments.page_limit(limit), reverse, cursor, False, consistency)
        return page_of([pair async for pair in _items(pages)], limit)

    async def count(self, prefix: Text = b"", *, start: Text = b"", end: Text = b"", consistency: str | None = None) -> int:
        """Like `Client.count`."""
        return await _answer(self._connection.count(prefix, start, end, consistency))

    async def delete_range(
        self,
        prefix: Text = b"",
        *,
        start: Text | None = None,
        end: Text | None = None,
        all: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Like `Client.delete_range`."""
        if prefix and (start, end) != (None, None):
            raise ValueError("pass a prefix or bounds, not both")
        deletion = self._connection.delete_range(prefix, start or b"", end or b"", all)
        deleted = 0
        while (total := await _answer(deletion.step())) is not None:
            deleted = total
            if progress is not None:
                progress(deleted)
        return deleted

    async def list_users(self) -> AsyncIterator[bytes]:
        """Like `Client.list_users`, but for `async for`."""
        cursor = b""
        while True:
            users, cursor = await _answer(self._connection.list_users(cursor))
            for user in users:
                yield user
            if not cursor:
                return

    async def delete_user(self, user: Text) -> DeletedUser:
        """Like `Client.delete_user`."""
        return DeletedUser(*await _answer(self._connection.delete_user(user)))

    async def call(
        self,
        procedure: str,
        *arguments: Any,
        keys: Sequence[Text] | None = None,
        as_bytes: bool = False,
        consistency: str | None = None,
        request_id: RequestId | None = None,
    ) -> Any:
        """Like `Client.call`."""
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return await _answer(self._connection.call(procedure, keys, arguments, as_bytes, consistency, request_id))

    async def call_many(self, calls: Iterable[Call], *, as_bytes: bool = False, consistency: str | None = None) -> list[Any]:
        """Like `Client.call_many`."""
        return await _answer(self._connection.call_many(calls, as_bytes, consistency))

    def live_call(self, procedure: str, *arguments: Any, keys: Sequence[Text] | None = None, as_bytes: bool = False) -> AsyncLive[Any]:
        """Like `Client.live_call`, but for `async for`."""
        keys, arguments = _arguments.keys_and_arguments(arguments, keys)
        return AsyncLive(self._connection.live_call(procedure, keys, arguments, as_bytes), lambda result: result, _answer)

    async def watch(self, prefix: Text = b"", *, position: str = "") -> AsyncWatch:
        """Like `Client.watch`: `async for changes in await db.watch("cart/")`."""
        changes, position = await _answer(self._connection.watch(prefix, position))
        return AsyncWatch(changes, position, _answer)

    async def watch_key(self, key: Text, *, position: str = "") -> AsyncWatch:
        """Like `Client.watch_key`."""
        changes, position = await _answer(self._connection.watch_key(key, position))
        return AsyncWatch(changes, position, _answer)

    async def upload(self, name: str, source: Text) -> int:
        """Like `Client.upload`."""
        return await _answer(self._connection.upload(name, source))

    def sql(self, user: Text, dbname: str, dbfile: int = 0) -> AsyncDatabase:
        """Like `Client.sql`. Do not await this method itself, only the methods of the database that it returns."""
        return AsyncDatabase(self._connection, (user, dbname, dbfile))


class AsyncDatabase:
    """`Database` for asyncio."""

    def __init__(self, connection: _native.Connection, name: tuple[Text, str, int]) -> None:
        self._connection = connection
        self._name = name

    async def execute(self, sql: str, parameters: Parameters = (), *, request_id: RequestId | None = None) -> Rows:
        """Like `Database.execute`."""
        return (await self.transaction([(sql, parameters)], request_id=request_id))[0]

    async def transaction(self, statements: Iterable[Statement], *, request_id: RequestId | None = None) -> list[Rows]:
        """Like `Database.transaction`."""
        answers = await _answer(self._connection.execute(*self._name, _arguments.statements(statements), request_id))
        return [Rows(*answer) for answer in answers]

    async def insert_many(self, table: str, columns: Iterable[str], rows: Iterable[Sequence[Any]]) -> int:
        """Like `Database.insert_many`."""
        return await _answer(self._connection.insert_many(*self._name, table, _arguments.column_list(columns), rows))

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[AsyncConnection]:
        """Like `Database.begin`, but for `async with`."""
        async with self.connect() as connection:
            await connection.execute("BEGIN")
            connection._needs_transaction = True
            yield connection
            await connection.execute("COMMIT")

    def connect(self) -> AsyncConnection:
        """Like `Database.connect`."""
        return AsyncConnection(self._connection.sql_connection(*self._name))

    async def query(self, sql: str, parameters: Parameters = (), *, consistency: str | None = None) -> Rows:
        """Like `Database.query`."""
        return Rows(*(await _answer(self._connection.query(*self._name, (sql, parameters), consistency)))[0])

    def live(self, sql: str, parameters: Parameters = ()) -> AsyncLive[Rows]:
        """Like `Database.live`, but for `async for`."""
        return AsyncLive(self._connection.live_query(*self._name, (sql, parameters)), lambda answers: Rows(*answers[0]), _answer)


class AsyncConnection:
    """`Connection` for asyncio."""

    def __init__(self, native: _native.SqlConnection) -> None:
        self._native = native
        self._needs_transaction = False

    async def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """Like `Connection.execute`."""
        return Rows(*(await _answer(self._native.execute((sql, parameters), self._needs_transaction)))[0])

    async def close(self) -> None:
        """Like `Connection.close`."""
        await _answer(self._native.close())

    async def __aenter__(self) -> AsyncConnection:
        return self

    async def __aexit__(self, *_: object) -> None:
        # As in `Connection`.
        with suppress(CirrusError):
            await self.close()


async def _items(pages: _native.Pages) -> AsyncIterator[Any]:
    while (page := await _answer(pages.next())) is not None:
        for item in page:
            yield item
