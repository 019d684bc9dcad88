"""Parses the Luau files that describe the Lua API: definition files, and libraries with declarations."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from .sources import SourceError

SECTION = re.compile(r"-- ## (?P<title>.+)")
FUNCTION = re.compile(r"declare function (?P<name>\w+)(?P<type>\(.*)")
TABLE = re.compile(r"declare (?P<name>\w+): \{")
VALUE = re.compile(r"declare (?P<name>\w+): (?P<type>.+)")
TYPE = re.compile(r"export type (?P<name>\w+) =.*")
MEMBER = re.compile(r'    (?:\[")?(?P<name>\w+)(?:"\])?: (?P<type>.+),')
PROCEDURE = re.compile(
    r"(?P<example>(?:^-- Example: .*\n)*)(?P<comment>(?:^---.*\n)*)^function (?P<name>\w+\.\w+)(?P<type>\(.*\))", re.MULTILINE
)


@dataclass
class Entry:
    """A function, a value, a type or a type's field. The signature of a field is its type."""

    name: str
    signature: str
    description: str
    example: str = ""
    fields: list[Entry] = field(default_factory=list)


@dataclass
class Section:
    title: str
    introduction: str = ""
    entries: list[Entry] = field(default_factory=list)


def documented(name: str, signature: str, comment: str) -> Entry:
    """Returns an entry whose comment is a description, perhaps followed by a block of Lua."""
    description, _, example = comment.partition("\n```lua\n")
    if not description:
        raise SourceError(f"{name} has no description")
    return Entry(name, signature, description, example.removesuffix("\n```"))


def signature(name: str, luau_type: str) -> str:
    """Writes a function like a call, and other values like a declaration."""
    return f"{name}{luau_type}" if re.match(r"\((?!<)|<", luau_type) else f"{name}: {luau_type}"


def take_while(lines: list[str], prefix: str) -> list[str]:
    """Removes and returns the first lines that begin with the prefix."""
    taken = []
    while lines and lines[0].startswith(prefix):
        taken.append(lines.pop(0))
    return taken


def take_comment(lines: list[str], prefix: str = "---") -> str:
    return "\n".join(line.removeprefix(prefix).removeprefix(" ") for line in take_while(lines, prefix))


def take_members(lines: list[str]) -> list[Entry]:
    """Removes the body of a table, with its closing line. The signature of each member is its type."""
    members = []
    while not lines[0].startswith("}"):
        comment = take_comment(lines, "    ---")
        line = lines.pop(0)
        if member := MEMBER.fullmatch(line):
            members.append(documented(member["name"], member["type"], comment))
        elif line or comment:
            raise SourceError(f"cannot parse `{line}`")
    lines.pop(0)
    return members


def take_type(name: str, line: str, comment: str, lines: list[str]) -> Entry:
    if not line.endswith("{"):
        return documented(name, "\n".join([line.removeprefix("export "), *take_while(lines, "    ")]), comment)
    entry = documented(name, "", comment)
    entry.fields = take_members(lines)
    return entry


def take_declaration(line: str, comment: str, lines: list[str], section: Section) -> None:
    """Adds what this line declares to the section. The comment of a table introduces the section."""
    if match := TYPE.fullmatch(line):
        section.entries.append(take_type(match["name"], line, comment, lines))
    elif match := TABLE.fullmatch(line):
        section.introduction = "\n\n".join(filter(None, [section.introduction, comment]))
        for member in take_members(lines):
            member.name = f"{match['name']}.{member.name}"
            member.signature = signature(member.name, member.signature)
            section.entries.append(member)
    elif match := FUNCTION.fullmatch(line):
        # A declaration has `:` before its result, where a member of a table has `->`.
        luau_type = " ->".join(re.split(r"(?<=\)):", match["type"], maxsplit=1))
        section.entries.append(documented(match["name"], signature(match["name"], luau_type), comment))
    elif match := VALUE.fullmatch(line):
        section.entries.append(documented(match["name"], signature(match["name"], match["type"]), comment))
    else:
        raise SourceError(f"cannot parse `{line}`")


def parse_definitions(text: str) -> list[Section]:
    """Returns the sections of a `.d.luau` file."""
    lines = re.sub(r"\A\s*--\[\[.*?\]\]", "", text, flags=re.DOTALL).splitlines()
    sections = []
    while lines:
        comment = take_comment(lines)
        line = lines.pop(0)
        if match := SECTION.fullmatch(line):
            sections.append(Section(match["title"], take_comment(lines, "--")))
        elif line or comment:
            if not sections:
                raise SourceError(f"`{line}` is in no section")
            take_declaration(line, comment, lines, sections[-1])
    return sections


def describe_tag(tag: str) -> str:
    """Returns a list item for a tag of a declaration, or nothing if the signature says as much."""
    if match := re.fullmatch(r"@param (\S+) (\S+) (.+)", tag):
        return f"- `{match[1]}` (`{match[2]}`): {match[3]}."
    if match := re.fullmatch(r"@return (\S+)(?: (.+))?", tag):
        return f"- Result (`{match[1]}`): {match[2]}." if match[2] else f"- Result: `{match[1]}`."
    if tag == "@read_only":
        return "- The procedure is read-only."
    if re.fullmatch(r"@(procedure|key) \w+", tag):
        return ""
    raise SourceError(f"cannot parse `{tag}`")


def parse_library(text: str) -> list[Entry]:
    """Returns the exported functions of a library. The lines of an example stand before the declaration."""
    entries = []
    for match in PROCEDURE.finditer(text):
        lines = take_comment(match["comment"].splitlines()).splitlines()
        entry = documented(match["name"], match["name"] + match["type"], "\n".join(line for line in lines if not line.startswith("@")))
        entry.description += "\n\n" + "\n".join(filter(None, (describe_tag(line) for line in lines if line.startswith("@"))))
        entry.example = take_comment(match["example"].splitlines(), "-- Example:")
        entries.append(entry)
    if len(entries) != text.count("---@procedure "):
        raise SourceError("cannot find the function of each declaration")
    return entries
