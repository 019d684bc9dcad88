"""Turns the paths of pages, which comments and help texts cite, into links."""

import posixpath
import re

from .sources import SourceError, Sources

# A comment cites a page by its path from the repository's root, as in "See docs/keys/ttl.md."
CITATION = re.compile(r"\bdocs/(?P<page>[\w/-]+\.md)(?P<anchor>#[\w-]+)?")


def with_links(sources: Sources, text: str, page: str) -> str:
    """Turns each citation into a link from `page`, which shows the cited page's title in the table of contents."""
    titles = {path: title for title, path in re.findall(r"\[(.+)\]\((.+)\)", sources.read("docs/SUMMARY.md"))}

    def link(citation: re.Match) -> str:
        if citation["page"] not in titles:
            raise SourceError(f"a text for {page} cites {citation[0]}, which is not in docs/SUMMARY.md")
        target = posixpath.relpath(f"docs/{citation['page']}", posixpath.dirname(page))
        return f"[{titles[citation['page']]}]({target}{citation['anchor'] or ''})"

    return CITATION.sub(link, text)
