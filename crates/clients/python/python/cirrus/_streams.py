"""Watches and live queries. They are no generators, so that they can be read again after an exception. Dropping one ends it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from . import _native
from ._answers import Change

_Result = TypeVar("_Result")
_Answer = Callable[[Any], Awaitable[Any]]


class _Watch:
    def __init__(self, changes: _native.Changes, position: str) -> None:
        self._changes = changes
        self.position = position
        """The position after the changes that were returned. A later watch can begin there."""

    def _take(self, answer: tuple[list[Any], str]) -> list[Change]:
        changes, self.position = answer
        return [Change(*change) for change in changes]


class Watch(_Watch):
    """The changes of keys, from `Client.watch`. Each item is a list, and the changes of one atomic write in a shard are in one list."""

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> list[Change]:
        return self._take(self._changes.next().wait())


class AsyncWatch(_Watch):
    """`Watch` for `async for`."""

    def __init__(self, changes: _native.Changes, position: str, answer: _Answer) -> None:
        super().__init__(changes, position)
        self._answer = answer

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> list[Change]:
        return self._take(await self._answer(self._changes.next()))


class _Live(Generic[_Result]):
    def __init__(self, results: _native.Results, convert: Callable[[Any], _Result]) -> None:
        self._results = results
        self._convert = convert

    @property
    def has_ended(self) -> bool:
        """Whether the last exception was final. Otherwise, reading on waits for the next result."""
        return self._results.has_ended()


class Live(_Live[_Result]):
    """The results of a live query: the current one, and then a new one whenever it has changed."""

    def __iter__(self) -> Live[_Result]:
        return self

    def __next__(self) -> _Result:
        return self._convert(self._results.next().wait())


class AsyncLive(_Live[_Result]):
    """`Live` for `async for`."""

    def __init__(self, results: _native.Results, convert: Callable[[Any], _Result], answer: _Answer) -> None:
        super().__init__(results, convert)
        self._answer = answer

    def __aiter__(self) -> AsyncLive[_Result]:
        return self

    async def __anext__(self) -> _Result:
        return self._convert(await self._answer(self._results.next()))
