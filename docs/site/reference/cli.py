"""The page of all commands, from the program's help."""

import re
from collections.abc import Iterator

from . import markdown, prose
from .cli_help import Command, Parameter, read_command
from .sources import SourceError, Sources

NOTE = re.compile(r"\[(?P<kind>default|env|possible values):\s(?P<text>[^]]*)\]")
POSSIBLE_VALUE = re.compile(r"^- ([\w.-]+):", re.MULTILINE)


def pages(sources: Sources) -> dict[str, str]:
    root = read_command(sources, [])
    parts = [
        markdown.heading(2, "All commands"),
        markdown.table(["Topic", "Commands"], ([topic, ", ".join(map(link, group))] for topic, group in root.groups.items())),
        markdown.heading(2, "Global options"),
        parameter_table("Option", root.global_options),
    ]
    for command in descendants(root):
        if command.global_options != root.global_options:
            raise SourceError(f"`{command.name}` has other global options than `cirrus`")
        parts.append(render_command(command))
    return {"docs/reference/cli.md": markdown.join(parts)}


def descendants(command: Command) -> Iterator[Command]:
    for subcommand in command.subcommands:
        yield subcommand
        yield from descendants(subcommand)


def link(command: Command) -> str:
    return f"[{markdown.code(command.words[-1])}]({markdown.anchor(command.name)})"


def render_command(command: Command) -> str:
    parts = [
        markdown.heading(2 if len(command.words) == 1 else 3, command.name),
        prose.render(command.description),
        markdown.block(command.usage),
    ]
    if command.subcommands:
        parts.append(f"Subcommands: {', '.join(map(link, command.subcommands))}.")
    parts.append(parameter_table("Argument", command.arguments))
    parts.append(parameter_table("Option", command.options))
    if command.remarks:
        parts.append(markdown.block(command.remarks))
    if command.examples:
        parts += ["Examples:", markdown.block(command.examples)]
    return markdown.join(parts)


def parameter_table(title: str, parameters: list[Parameter]) -> str:
    rows = [[markdown.code(parameter.name), describe(parameter)] for parameter in parameters]
    return markdown.table([title, "Description"], rows) if rows else ""


def describe(parameter: Parameter) -> str:
    """Returns a parameter's description, with its possible values and its notes as sentences."""
    text = POSSIBLE_VALUE.sub(r"\n`\1`:", parameter.description)
    text = NOTE.sub(lambda note: f"\n\n{note_as_sentence(note['kind'], note['text'])}\n\n", text)
    return prose.cell(text)


def note_as_sentence(kind: str, text: str) -> str:
    if kind == "env":
        return f"Environment variable: `{text.removesuffix('=')}`"
    # A plain word, such as "never", may describe the default instead of being a value that one can type.
    is_literal = len(text.split()) == 1 and not text.isalpha() and "`" not in text
    return f"{kind.capitalize()}: {markdown.code(text) if is_literal else text}"
