"""Reads doc comments, for the pages whose texts are the comments of Rust or Luau files."""

import posixpath
import re
from dataclasses import dataclass

from .sources import SourceError, Sources

# A comment cites a page by its path from the repository's root, as in "See docs/keys/ttl.md."
CITATION = re.compile(r"\bdocs/(?P<page>[\w/-]+\.md)(?P<anchor>#[\w-]+)?")


@dataclass(frozen=True)
class Row:
    """A line of Rust, with the Markdown of its doc comment."""

    match: re.Match
    comment: str


def rows(sources: Sources, path: str, opening: str, pattern: str) -> list[Row]:
    """Returns the lines between the line `opening` and its closing brace. Each must match the pattern, and have a doc comment."""
    body = re.search(rf"^{re.escape(opening)}\n(.*?)^\}}$", sources.read(path), re.MULTILINE | re.DOTALL)
    if not body:
        raise SourceError(f"{path} lacks the line `{opening}`")

    found, comment = [], []
    for line in map(str.strip, body[1].splitlines()):
        if line.startswith("///"):
            comment.append(line.removeprefix("///").removeprefix(" "))
        elif line:
            match = re.fullmatch(pattern, line)
            if not match:
                raise SourceError(f"{path}: cannot parse `{line}`")
            if not comment:
                raise SourceError(f"{path}: `{line}` has no doc comment")
            found.append(Row(match, "\n".join(comment)))
            comment = []
    return found


def with_links(sources: Sources, text: str, page: str) -> str:
    """Turns each citation into a link from `page`, which shows the cited page's title in the table of contents."""
    titles = {path: title for title, path in re.findall(r"\[(.+)\]\((.+)\)", sources.read("docs/SUMMARY.md"))}

    def link(citation: re.Match) -> str:
        if citation["page"] not in titles:
            raise SourceError(f"a text for {page} cites {citation[0]}, which is not in docs/SUMMARY.md")
        target = posixpath.relpath(f"docs/{citation['page']}", posixpath.dirname(page))
        return f"[{titles[citation['page']]}]({target}{citation['anchor'] or ''})"

    return CITATION.sub(link, text)
