"""The comparisons of a transaction."""

from __future__ import annotations

from typing import NamedTuple, Optional

from ._arguments import Text


class Compare(NamedTuple):
    """A comparison for `Client.transact`. Create it with one of the functions of this class.

    The `value_*` functions compare byte by byte, so "9" is greater than "50". For a key without a value, only `value_differs` holds.

    The `number_*` functions compare counters. A key without a value counts as 0. A value that is not a signed 64-bit number makes the
    transaction fail with "NOT_A_NUMBER".
    """

    key: Text
    operator: str
    version: Optional[int] = None
    value: Optional[Text] = None
    number: Optional[int] = None

    @staticmethod
    def absent(key: Text) -> Compare:
        return Compare(key, "EQUAL", version=0)

    @staticmethod
    def present(key: Text) -> Compare:
        return Compare(key, "NOT_EQUAL", version=0)

    @staticmethod
    def version_equals(key: Text, version: int) -> Compare:
        return Compare(key, "EQUAL", version=version)

    @staticmethod
    def value_equals(key: Text, value: Text) -> Compare:
        return Compare(key, "EQUAL", value=value)

    @staticmethod
    def value_differs(key: Text, value: Text) -> Compare:
        return Compare(key, "NOT_EQUAL", value=value)

    @staticmethod
    def value_less(key: Text, value: Text) -> Compare:
        return Compare(key, "LESS", value=value)

    @staticmethod
    def value_greater(key: Text, value: Text) -> Compare:
        return Compare(key, "GREATER", value=value)

    @staticmethod
    def number_equals(key: Text, number: int) -> Compare:
        return Compare(key, "EQUAL", number=number)

    @staticmethod
    def number_differs(key: Text, number: int) -> Compare:
        return Compare(key, "NOT_EQUAL", number=number)

    @staticmethod
    def number_less(key: Text, number: int) -> Compare:
        return Compare(key, "LESS", number=number)

    @staticmethod
    def number_greater(key: Text, number: int) -> Compare:
        return Compare(key, "GREATER", number=number)

    @staticmethod
    def number_at_most(key: Text, number: int) -> Compare:
        return Compare(key, "LESS_OR_EQUAL", number=number)

    @staticmethod
    def number_at_least(key: Text, number: int) -> Compare:
        return Compare(key, "GREATER_OR_EQUAL", number=number)
