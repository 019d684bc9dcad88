"""Writes Markdown for mdBook."""

import re
from collections.abc import Iterable, Sequence

# Matches code as well, so that the characters in code are left alone. An underscore within a word starts no emphasis.
CODE_OR_SPECIAL = re.compile(r"(?P<code>`[^`]+`)|[\\`*<\[\]~]|&(?=#?\w+;)|(?<![^\W_])_|_(?![^\W_])")


def escape(text: str) -> str:
    """Returns Markdown that shows plain text as it is. What the text has in backticks becomes code."""
    return CODE_OR_SPECIAL.sub(lambda match: match["code"] or f"\\{match[0]}", text)


def code(text: str) -> str:
    return f"`` {text} ``" if "`" in text else f"`{text}`"


def sentence(text: str) -> str:
    """Returns text with a full stop at its end."""
    return text if text.endswith((".", "?", "!", ":")) else f"{text}."


def heading(level: int, title: str) -> str:
    return f"{'#' * level} {title}"


def anchor(title: str) -> str:
    """Returns the fragment that leads to a heading, with its `#`."""
    return "#" + re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def block(text: str, language: str = "text") -> str:
    return f"```{language}\n{text}\n```"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table. Its cells are Markdown, in which this function escapes `|` and joins the lines."""
    return "\n".join(table_row(cells) for cells in [header, ["---"] * len(header), *rows])


def table_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cell.replace("\n", " ").replace("|", "\\|") for cell in cells) + " |"


def join(parts: Iterable[str]) -> str:
    """Joins headings, paragraphs, tables and blocks. Leaves out the empty ones."""
    return "\n\n".join(part for part in parts if part)
