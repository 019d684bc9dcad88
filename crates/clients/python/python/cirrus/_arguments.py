"""Converts the arguments of `Client` and `AsyncClient` into the form that `_native` expects."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Union

Text = Union[str, bytes, bytearray]
"""A key or a value. A str is encoded as UTF-8."""

Parameters = Union[Sequence[Any], "dict[str, Any]"]
"""A list or tuple for `?`, a dict for `:name`. Values are None, int, float, str or bytes."""

Statement = Union[str, "tuple[str, Parameters]"]
"""A statement without parameters, or a tuple of a statement and its parameters."""

Call = tuple[Any, ...]
"""A procedure's name, its key or a list of keys, and its other arguments."""


class RequestId(NamedTuple):
    """Identifies one write. However often the write is sent with this id, it takes effect once, and gets its first answer."""

    client_id: bytes
    sent_at_ms: int

    @staticmethod
    def new() -> RequestId:
        """An id for a write that is about to be sent. By default, the cluster accepts the id for nine minutes."""
        return RequestId(os.urandom(16), time.time_ns() // 1_000_000)


def key_list(keys: Iterable[Text]) -> list[Text]:
    """Refuses a single key, whose characters would otherwise be taken for keys."""
    if isinstance(keys, (str, bytes, bytearray)):
        raise TypeError("keys must be a list of keys")
    return list(keys)


def column_list(columns: Iterable[str]) -> list[str]:
    """Refuses a single name, whose characters would otherwise be taken for columns."""
    if isinstance(columns, str):
        raise TypeError("columns must be a list of names")
    return list(columns)


def page_limit(limit: int) -> int:
    """The number of pairs to read for a page. The key after the page is the cursor."""
    if limit < 1:
        raise ValueError(f"limit must be at least 1, got {limit}")
    return limit + 1


def endpoints(given: str | Iterable[str] | None) -> list[str]:
    """The addresses of some nodes: the given ones, or else those in the environment variable CIRRUS_ENDPOINTS."""
    if given is None:
        given = os.environ.get("CIRRUS_ENDPOINTS") or "127.0.0.1:7100"
    addresses = given.split(",") if isinstance(given, str) else given
    return [address.strip() for address in addresses if address.strip()]


def cluster(given: str | None) -> str | None:
    """The id of the expected cluster: the given one, or else the one in the environment variable CIRRUS_CLUSTER."""
    return given or os.environ.get("CIRRUS_CLUSTER") or None


def keys_and_arguments(arguments: tuple[Any, ...], keys: Sequence[Text] | None) -> tuple[Sequence[Text], tuple[Any, ...]]:
    """Splits the arguments of `call` into the keys and the procedure's other arguments."""
    if keys is None:
        if not arguments:
            raise TypeError("a call needs a key: call(procedure, key, ...) or call(procedure, ..., keys=[...])")
        return arguments[:1], arguments[1:]
    if isinstance(keys, (str, bytes, bytearray)):
        raise TypeError("keys must be a list of keys; pass a single key as the second argument")
    return keys, arguments


def statements(given: Iterable[Statement]) -> list[tuple[str, Parameters]]:
    """A list of the statements, each with its parameters."""
    return [(statement, ()) if isinstance(statement, str) else statement for statement in given]
