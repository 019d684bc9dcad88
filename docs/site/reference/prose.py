"""Turns the plain text of comments and help into Markdown for a page in docs/reference."""

import re

from . import markdown


def paragraphs(text: str) -> list[str]:
    """Splits text at its empty lines, and joins the lines of each paragraph."""
    return [" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text) if paragraph.strip()]


def render(text: str) -> str:
    """Returns the Markdown for paragraphs of plain text."""
    return markdown.join(markdown.escape(markdown.sentence(paragraph)) for paragraph in paragraphs(text))


def cell(text: str) -> str:
    """Like `render`, but for a table's cell, which has only one paragraph."""
    return render(text).replace("\n\n", " ")
