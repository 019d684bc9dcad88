"""The page of the Lua API, from the definitions for editors and from the library lightcloud."""

import re
from collections.abc import Callable

from . import lua_examples, luau, markdown
from .luau import Entry, Section
from .sources import SourceError, Sources

PAGE = "docs/reference/lua.md"
DEFINITIONS = "crates/tools/lua-tools/src/types.d.luau"
TEST_DEFINITIONS = "crates/tools/lua-tools/src/testing/types.d.luau"
LIGHTCLOUD = "crates/features/tyrant/src/lightcloud.luau"
# The title of the section with the types, in both definition files.
TYPES = "Types"
LIGHTCLOUD_INTRODUCTION = """\
The built-in library `lightcloud` has LightCloud's lists and counters. Install the library with `cirrus proc upload --shipped lightcloud`.
Clients can then call its functions as procedures, and your libraries can load it with `local lightcloud = require("lightcloud")`.
The value, the list and the counters of one key are independent of each other. See docs/migrating/from-lightcloud.md."""


def parse(sources: Sources, path: str, parser: Callable[[str], list]) -> list:
    try:
        return parser(sources.read(path))
    except SourceError as error:
        raise SourceError(f"{path}: {error}") from error


def entries_of(sections: list[Section]) -> list[Entry]:
    return [entry for section in sections for entry in section.entries]


def split_types(sections: list[Section]) -> tuple[list[Section], list[Entry]]:
    """Returns the sections with functions, and the types."""
    with_functions = [section for section in sections if section.title != TYPES]
    with_types = [section for section in sections if section.title == TYPES]
    return with_functions, entries_of(with_types)


def field_table(title: str, fields: list[Entry]) -> str:
    rows = [(markdown.code(field.name), markdown.code(field.signature), field.description) for field in fields]
    return markdown.table([title, "Type", "Meaning"], rows) if fields else ""


def is_options(luau_type: Entry) -> bool:
    """Options are shown with their function, and not among the types."""
    return luau_type.name.endswith("Options")


def render_entry(entry: Entry, types: list[Entry]) -> str:
    options = [one for one in types if is_options(one) and re.search(rf"\b{one.name}\b", entry.signature)]
    return markdown.join(
        [
            markdown.heading(3, markdown.code(entry.name)),
            entry.signature and markdown.block(entry.signature),
            entry.description,
            field_table("Field", entry.fields),
            *(field_table("Option", one.fields) for one in options),
            entry.example and markdown.block(entry.example, "lua"),
        ]
    )


def render_section(section: Section, types: list[Entry]) -> str:
    entries = [render_entry(entry, types) for entry in section.entries]
    return markdown.join([markdown.heading(2, section.title), section.introduction, *entries])


def pages(sources: Sources) -> dict[str, str]:
    for_procedures, types = split_types(parse(sources, DEFINITIONS, luau.parse_definitions))
    for_tests, test_types = split_types(parse(sources, TEST_DEFINITIONS, luau.parse_definitions))
    lightcloud = Section("The library lightcloud", LIGHTCLOUD_INTRODUCTION, parse(sources, LIGHTCLOUD, luau.parse_library))

    lua_examples.run_on_node(sources, entries_of(for_procedures))
    # Evaluated code cannot use `require`, so it contains the library.
    lua_examples.run_on_node(sources, lightcloud.entries, setup=f"local lightcloud = (function()\n{sources.read(LIGHTCLOUD)}end)()")
    lua_examples.run_as_tests(sources, entries_of(for_tests))

    types += test_types
    type_section = Section(TYPES, entries=[one for one in types if not is_options(one)])
    text = markdown.join(render_section(section, types) for section in [*for_procedures, lightcloud, *for_tests, type_section])
    return {PAGE: text}
