"""Exceptions, grouped by how a program should react to them. docs/reference/errors.md lists all reasons."""

from __future__ import annotations


class CirrusError(Exception):
    """A request failed, and the client has given up on it.

    `reason` names the problem, for example "KEY_TOO_LARGE". Match on it, not on `message`, which is for people. `metadata` contains details
    as text. If `outcome_unknown` is true, a write may have taken effect, or may still do so.
    """

    def __init__(
        self, reason: str, message: str, metadata: dict[str, str] | None = None, outcome_unknown: bool = False
    ) -> None:
        super().__init__(reason, message, metadata, outcome_unknown)
        self.reason = reason
        self.message = message
        self.metadata = metadata or {}
        self.outcome_unknown = outcome_unknown

    def __str__(self) -> str:
        unknown = " (the request may have taken effect)" if self.outcome_unknown else ""
        return f"{self.reason}: {self.message}{unknown}"


class ConditionFailed(CirrusError):
    """The condition of a write did not hold, and nothing was written."""

    @property
    def version(self) -> int:
        """The key's current version; 0 if it has no value."""
        return int(self.metadata.get("version", 0))


class NotFound(CirrusError):
    """There is no such library, function or database. A key without a value is not an error."""


class ProcedureFailed(CirrusError):
    """A procedure raised an error, and nothing was written. `message` contains the text of this error."""

    @property
    def procedure_reason(self) -> str | None:
        """The reason that the procedure gave, for example "SOLD_OUT" if it called `error(code, message, "SOLD_OUT")`."""
        return self.metadata.get("procedure_reason")


class SqlFailed(CirrusError):
    """SQLite refused a statement, for example because it violates a constraint ("SQL_CONSTRAINT"). Nothing was written."""


class Unavailable(CirrusError):
    """The cluster did not serve the request within the client's timeout. The same request may succeed later."""


def exception(
    reason: str, code: str, may_pass: bool, message: str, metadata: dict[str, str], outcome_unknown: bool
) -> CirrusError:
    """The exception for a failure. `code` is its gRPC status code. `may_pass` is true if the same request may succeed later."""
    kind = CirrusError
    if reason == "CONDITION_FAILED":
        kind = ConditionFailed
    elif reason == "PROCEDURE_FAILED":
        kind = ProcedureFailed
    elif reason.startswith("SQL_"):
        kind = SqlFailed
    elif code == "NOT_FOUND":
        kind = NotFound
    elif may_pass:
        kind = Unavailable
    return kind(reason, message, metadata, outcome_unknown)
