"""A preprocessor for mdBook, which makes the links that work in the repository work in the site, too.

A file or folder outside docs/ that a page links to becomes a page under repository/, and so does an example.
Links to files that do not exist stay as they are, and the link check reports them.
"""

import json
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parent.parent
ROOT = DOCS.parent
# Matches code as well, so that what only looks like a link in code is left alone.
CODE_OR_LINK = re.compile(r"^```.*?^```|`[^`\n]*`|\]\((?P<file>[^)#:\s]+)(?P<section>#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
LANGUAGES = {".go": "go", ".java": "java", ".lua": "lua", ".luau": "lua", ".py": "python", ".rs": "rust,noplayground", ".toml": "toml"}


def is_shown_as_source(file):
    return not file.is_relative_to(DOCS) or file.suffix in LANGUAGES


def place(file):
    """Returns the path in the site for a file or folder of the repository."""
    if is_shown_as_source(file):
        return Path("repository", f"{file.relative_to(ROOT)}".removesuffix(".md") + ".md")
    if file.is_dir():
        file /= "README.md"
    return file.with_name("index.md" if file.name == "README.md" else file.name).relative_to(DOCS)


def markdown(file):
    if file.suffix == ".md":
        return file.read_text(encoding="utf-8")
    title = f"# {file.relative_to(ROOT)}\n\n"
    if file.is_dir():
        return title + "".join(f"- [{entry.name}]({entry.name})\n" for entry in sorted(file.iterdir()))
    source = file.read_text(encoding="utf-8")
    return f"{title}````{LANGUAGES.get(file.suffix, 'text')}\n{source}\n````\n"


def chapter(name, path, content, number=None):
    fields = {"name": name, "content": content, "number": number, "sub_items": [], "parent_names": []}
    return {"Chapter": {**fields, "path": str(path), "source_path": str(path)}}


def relink(text, file, linked):
    """Returns the text of `file` with links for the site, and appends the files that need a page to `linked`."""

    def replace(match):
        if not match["file"]:
            return match[0]
        target = ((file if file.is_dir() else file.parent) / match["file"]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return match[0]
        if is_shown_as_source(target) and target not in linked:
            linked.append(target)
        return f"]({os.path.relpath(place(target), place(file).parent)}{match['section'] or ''})"

    return CODE_OR_LINK.sub(replace, text)


def visit(items, linked):
    for page in (item["Chapter"] for item in items if "Chapter" in item):
        file = DOCS / page["source_path"]
        page["content"] = relink(page["content"], file, linked)
        visit(page["sub_items"], linked)


def main():
    _context, book = json.load(sys.stdin)
    linked = []
    visit(book["items"], linked)
    # The list grows during the loop, since these files have links, too.
    texts = {file: relink(markdown(file), file, linked) for file in linked}
    number = 1 + max(item["Chapter"]["number"][0] for item in book["items"] if "Chapter" in item and item["Chapter"]["number"])
    index = chapter("Files of the repository", "repository/index.md", "# Files of the repository\n\nThe pages link to these.\n", [number])
    for position, file in enumerate(sorted(texts), 1):
        name = str(file.relative_to(ROOT))
        index["Chapter"]["content"] += f"\n- [{name}]({place(file).relative_to('repository')})"
        index["Chapter"]["sub_items"].append(chapter(name, place(file), texts[file], [number, position]))
    book["items"].append(index)
    json.dump(book, sys.stdout)


# mdBook first asks `supports RENDERER`, and takes the exit status 0 for a yes.
if len(sys.argv) == 1:
    main()
