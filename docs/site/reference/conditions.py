"""The page of health conditions, from the rows of `conditions!`."""

from . import comments, markdown
from .sources import SourceError, Sources

PAGE = "docs/operations/runbook.md"
SOURCE = "crates/kernel/control-plane/src/health.rs"
SECTIONS = {"CRITICAL": "Critical conditions", "WARNING": "Warnings"}
ROW = rf'\w+: "(?P<name>[a-z_]+)", (?P<severity>{"|".join(SECTIONS)});'


def entry(row: comments.Row) -> str:
    """The heading is the condition's name, because the alerts link to that anchor."""
    meaning, _, remedy = row.comment.partition("\n\n")
    if not remedy:
        raise SourceError(f"{SOURCE}: the comment of {row.match['name']} needs a second paragraph, with the remedy")
    return markdown.join([markdown.heading(3, row.match["name"]), meaning, remedy])


def pages(sources: Sources) -> dict[str, str]:
    rows = comments.rows(sources, SOURCE, "conditions! {", ROW)
    parts = []
    for severity, title in SECTIONS.items():
        parts.append(markdown.heading(2, title))
        parts.extend(entry(row) for row in rows if row.match["severity"] == severity)
    return {PAGE: markdown.join(parts)}
