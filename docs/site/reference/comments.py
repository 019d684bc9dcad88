"""Reads doc comments, for the pages whose texts are the comments of Rust or Luau files."""

import re
from dataclasses import dataclass

from .sources import SourceError, Sources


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
