"""The page of error reasons, from the rows of `reasons!`."""

import re

from . import comments, limit_list, markdown
from .sources import SourceError, Sources

PAGE = "docs/reference/errors.md"
SOURCE = "crates/base/proto/src/reason.rs"
ROW = r'\w+ = "(?P<name>[A-Z_]+)", (?P<code>\w+), (?P<advice>\w+);'
# The page's introduction explains these words.
ADVICE = {
    "FixRequest": "fix the request",
    "Retry": "retry",
    "RetryElsewhere": "retry elsewhere",
    "OutcomeUnknown": "outcome unknown",
    "Report": "report",
}


def read_reasons(sources: Sources) -> list[comments.Row]:
    return comments.rows(sources, SOURCE, "reasons! {", ROW)


def code_name(variant: str) -> str:
    """Returns, for example, INVALID_ARGUMENT for InvalidArgument."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", variant).upper()


def summary(row: re.Match) -> str:
    """Returns the line with code and advice. The TypeScript client's test errors-say-what-happened parses it."""
    if row["advice"] not in ADVICE:
        raise SourceError(f"{SOURCE}: errors.py has no words for the advice {row['advice']}")
    return f"gRPC code: `{code_name(row['code'])}`. Advice: {ADVICE[row['advice']]}."


def related_limits(reason: str) -> str:
    """Links to the limits that cause this error. Too many limits cause INVALID_FIELD for such a list to help."""
    limits = [limit for topic in limit_list.TOPICS.values() for limit in topic if limit.error == reason]
    if not limits or reason == "INVALID_FIELD":
        return ""
    return "Limits:\n" + ",\n".join(f"[{limit.title}](limits.md{markdown.anchor(limit.title)})" for limit in limits) + "."


def entry(row: comments.Row) -> str:
    name = row.match["name"]
    return markdown.join([markdown.heading(3, name), summary(row.match), row.comment, related_limits(name)])


def pages(sources: Sources) -> dict[str, str]:
    rows = sorted(read_reasons(sources), key=lambda row: row.match["name"])
    text = markdown.join([markdown.heading(2, "All error reasons"), *map(entry, rows)])
    return {PAGE: text}
