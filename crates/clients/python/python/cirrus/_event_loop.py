"""Lets asyncio's tasks wait for requests. The requests of one turn of the event loop are sent together."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from . import _native

_Answer = TypeVar("_Answer")

_BATCH_MAX = 64
"""This many requests are sent without waiting for the end of a turn, so that the cluster works on them meanwhile."""


class _Waiting:
    """The requests of one event loop that are still waiting for an answer. Without any, this does not keep the loop alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.replies = _native.Replies()
        self.futures: dict[int, asyncio.Future[Any]] = {}
        self.numbers = itertools.count()
        # The reader would otherwise keep the context variables of the first request's task.
        contextvars.Context().run(loop.add_reader, self.replies.fileno(), self._settle)

    def _settle(self) -> None:
        for number, value, error in self.replies.take():
            future = self.futures.get(number)
            if future is None or future.done():
                continue
            if error is None:
                future.set_result(value)
            else:
                future.set_exception(error)


_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiting] = WeakKeyDictionary()


async def answer(request: _native.Request[_Answer]) -> _Answer:
    """Sends a request, and waits for its answer."""
    loop = asyncio.get_running_loop()
    waiting = _loops.get(loop)
    if waiting is None:
        waiting = _loops[loop] = _Waiting(loop)

    number = next(waiting.numbers)
    future: asyncio.Future[_Answer] = loop.create_future()
    waiting.futures[number] = future
    try:
        queued = request.start(waiting.replies, number)
        if queued >= _BATCH_MAX or len(waiting.futures) == 1:
            waiting.replies.send()
        elif queued == 1:
            loop.call_soon(waiting.replies.send)
        return await future
    except BaseException:
        request.cancel()
        raise
    finally:
        del waiting.futures[number]
