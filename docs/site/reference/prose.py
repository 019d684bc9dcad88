"""Turns the plain text of comments and help into Markdown for a page in docs/reference."""

import re

from . import markdown

CODE_OR_PAGE = re.compile(r"`[^`]+`|\bdocs/(?P<page>[\w/-]+\.md)\b")


def paragraphs(text: str) -> list[str]:
    """Splits text at its empty lines, and joins the lines of each paragraph."""
    return [" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text) if paragraph.strip()]


def link_pages(text: str) -> str:
    """Makes a link of each path of a page, such as docs/keys/ttl.md. So the check of links finds the paths that are out of date."""
    return CODE_OR_PAGE.sub(lambda match: f"[{match['page']}](../{match['page']})" if match["page"] else match[0], text)


def render(text: str) -> str:
    """Returns the Markdown for paragraphs of plain text."""
    return markdown.join(link_pages(markdown.escape(markdown.sentence(paragraph))) for paragraph in paragraphs(text))


def cell(text: str) -> str:
    """Like `render`, but for a table's cell, which has only one paragraph."""
    return render(text).replace("\n\n", " ")
