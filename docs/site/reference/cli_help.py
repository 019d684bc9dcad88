"""Parses what `cirrus COMMAND --help` prints."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass, field

from .sources import SourceError, Sources

SECTION_TITLE = re.compile(r"^([A-Z][^\n:]*):\n", re.MULTILINE)
# The name of an argument or an option. Its description follows, and is indented further.
PARAMETER_NAME = re.compile(r"^ {2,6}([-<\[].*)\n", re.MULTILINE)
COMMAND_NAME = re.compile(r"^  (\S+)", re.MULTILINE)
UNINDENTED = re.compile(r"^\S.*", re.MULTILINE | re.DOTALL)
# Nothing, or only the notes that follow a description.
NO_DESCRIPTION = re.compile(r"\s*(\Z|\[(default|env|possible values):|Possible values:)")
# clap adds these to every command.
AUTOMATIC_OPTIONS = ("-h, --help", "-V, --version")


@dataclass(frozen=True)
class Parameter:
    """An argument or an option."""

    # As the help shows it, such as `-n, --no-newline` or `<KEY>`.
    name: str
    # With its line breaks, and with notes such as `[default: 1]`.
    description: str


@dataclass
class Command:
    # The words after `cirrus`.
    words: list[str]
    description: str
    usage: str
    arguments: list[Parameter] = field(default_factory=list)
    options: list[Parameter] = field(default_factory=list)
    global_options: list[Parameter] = field(default_factory=list)
    # What the help explains between the options and the examples, such as a syntax. Its line breaks matter.
    remarks: str = ""
    examples: str = ""
    # The subcommands, by the title of their list. Only `cirrus` itself has several lists.
    groups: dict[str, list[Command]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return " ".join(["cirrus", *self.words])

    @property
    def subcommands(self) -> list[Command]:
        return [command for group in self.groups.values() for command in group]


def read_command(sources: Sources, words: list[str]) -> Command:
    """Returns a command with all its visible subcommands."""
    description, _, rest = sources.run(*words, "--help").partition("Usage: ")
    usage, _, sections = rest.partition("\n\n")
    command = Command(words, description.strip(), " ".join(usage.split()))
    if not command.description or not command.usage:
        raise SourceError(f"the help of `{command.name}` lacks a description or the usage")

    for title, text in split_entries(command, SECTION_TITLE, sections).items():
        if title == "Arguments":
            command.arguments = parse_parameters(command, text)
        elif title == "Options":
            command.options = parse_parameters(command, text)
        elif title == "Global options":
            command.global_options = parse_parameters(command, UNINDENTED.sub("", text))
            command.remarks = "".join(UNINDENTED.findall(text)).strip()
        elif title == "Examples":
            command.examples = parse_examples(command, text)
        elif title == "Commands" or not words:
            names = [name for name in split_entries(command, COMMAND_NAME, text) if name != "help"]
            command.groups[title] = [read_command(sources, [*words, name]) for name in names]
        else:
            raise SourceError(f"the help of `{command.name}` has the unknown section {title!r}")
    return command


def split_entries(command: Command, name: re.Pattern, text: str) -> dict[str, str]:
    """Returns the text that follows each match of `name`, by the match's first group."""
    before, *pieces = name.split(text)
    if before.strip():
        raise SourceError(f"the help of `{command.name}` has text that is not understood: {before!r}")
    return dict(zip(pieces[::2], pieces[1::2]))


def parse_parameters(command: Command, text: str) -> list[Parameter]:
    parameters = []
    for name, description in split_entries(command, PARAMETER_NAME, text).items():
        if "  " in name:
            raise SourceError(f"the help of `{command.name}` has a name and its description on one line: {name!r}")
        if NO_DESCRIPTION.match(description):
            raise SourceError(f"`{command.name} {name}` has no description")
        if name not in AUTOMATIC_OPTIONS:
            parameters.append(Parameter(name, textwrap.dedent(description).strip()))
    return parameters


def parse_examples(command: Command, text: str) -> str:
    # The help of `cirrus` ends with a hint at --help, which the page's introduction replaces.
    examples = text if command.words else text.partition("\n\n")[0]
    if UNINDENTED.search(examples):
        raise SourceError(f"the help of `{command.name}` has text after its examples")
    return textwrap.dedent(examples).strip()
