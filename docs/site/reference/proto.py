"""Parses the .proto files of the public API, with their comments.

It knows only the layout that these files have: one declaration on each line, with its comment above it. Any other line is an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from .sources import SourceError, Sources

FOLDER = "proto/cirrus/v1"
SCALARS = set("bool bytes string float double int32 int64 uint32 uint64 sint32 sint64 fixed32 fixed64 sfixed32 sfixed64".split())

FILE_HEADER = re.compile(r"(syntax|package|import|option) .*;")
RESERVED = re.compile(r"reserved .*;")
BLOCK = re.compile(r"(?P<kind>service|message|enum|oneof) (?P<name>\w+) \{(?P<end>\})?")
METHOD = re.compile(r"rpc (?P<name>\w+)(?P<signature>\((stream )?(?P<request>\w+)\) returns \((stream )?(?P<response>\w+)\));")
FIELD = re.compile(r"((?P<label>repeated|optional) )?(map<(?P<key>\w+), (?P<value>[\w.]+)>|(?P<type>[\w.]+)) (?P<name>\w+) = \d+;")
ENUM_VALUE = re.compile(r"(?P<name>[A-Z0-9_]+) = \d+;")


@dataclass
class Declaration:
    """A line of a file. If the line opens a block, `children` are the block's lines."""

    text: str
    comment: str
    # FILE:LINE, for errors.
    place: str
    children: list[Declaration] = field(default_factory=list)

    def match(self, pattern: re.Pattern) -> re.Match:
        match = pattern.fullmatch(self.text)
        if not match:
            raise self.error("is not understood")
        return match

    def required_comment(self) -> str:
        if not self.comment:
            raise self.error("has no comment")
        return self.comment

    def error(self, problem: str) -> SourceError:
        return SourceError(f"{self.place}: `{self.text}` {problem}")


@dataclass(frozen=True)
class Method:
    service: str
    name: str
    comment: str
    # Such as `(ScanRequest) returns (stream ScanResponse)`.
    signature: str
    request: str
    response: str


@dataclass(frozen=True)
class Service:
    name: str
    comment: str
    methods: list[Method]


@dataclass(frozen=True)
class Field:
    name: str
    comment: str
    # For a map, the type of its values.
    type: str
    # `repeated`, `optional`, or None.
    label: str | None
    # The type of a map's keys.
    map_key: str | None


@dataclass(frozen=True)
class Oneof:
    name: str
    comment: str
    field_names: list[str]


@dataclass
class Message:
    name: str
    comment: str
    # Includes the fields of the oneofs.
    fields: list[Field] = field(default_factory=list)
    oneofs: list[Oneof] = field(default_factory=list)


@dataclass(frozen=True)
class Enum:
    name: str
    comment: str
    # The comment of each value, by the value's name.
    values: dict[str, str]


@dataclass
class Api:
    services: dict[str, Service] = field(default_factory=dict)
    # A nested type has a name such as `Compare.Operator`.
    types: dict[str, Message | Enum] = field(default_factory=dict)

    def resolve(self, name: str, scope: str) -> str:
        """Returns the full name of the type that a field of the message `scope` names."""
        for candidate in (f"{scope}.{name}", name):
            if candidate in self.types or candidate in SCALARS:
                return candidate
        raise SourceError(f"{scope} uses the type {name}, which is not in {FOLDER}")


def read_api(sources: Sources) -> Api:
    api = Api()
    for file in sorted((sources.root / FOLDER).glob("*.proto")):
        path = f"{FOLDER}/{file.name}"
        for declaration in nest(read_lines(path, sources.read(path))):
            if not FILE_HEADER.fullmatch(declaration.text):
                add_block(api, declaration, prefix="")
    return api


def read_lines(path: str, text: str) -> Iterator[Declaration]:
    """Yields the lines that are neither empty nor comments, each with the comment above it."""
    comment = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if line.startswith("//"):
            comment.append(line.removeprefix("//").strip())
        elif comment and line in ("", "}"):
            raise SourceError(f"{path}:{number}: the comment above belongs to no declaration")
        elif line:
            yield Declaration(line, "\n".join(comment), f"{path}:{number}")
            comment = []


def nest(lines: Iterator[Declaration]) -> list[Declaration]:
    """Consumes the lines up to the end of the current block, and returns that block's declarations."""
    declarations = []
    for line in lines:
        if line.text == "}":
            break
        if line.text.endswith("{"):
            line.children = nest(lines)
        if not RESERVED.fullmatch(line.text):
            declarations.append(line)
    return declarations


def add_block(api: Api, block: Declaration, prefix: str) -> None:
    head = block.match(BLOCK)
    name = prefix + head["name"]
    if head["kind"] == "service":
        api.services[name] = Service(name, block.required_comment(), [parse_method(name, line) for line in block.children])
    elif head["kind"] == "enum":
        api.types[name] = Enum(name, block.comment, {line.match(ENUM_VALUE)["name"]: line.comment for line in block.children})
    elif head["kind"] == "message":
        add_message(api, name, block)
    else:
        raise block.error("is outside a message")


def add_message(api: Api, name: str, block: Declaration) -> None:
    message = Message(name, block.comment)
    api.types[name] = message
    for line in block.children:
        head = BLOCK.fullmatch(line.text)
        if not head:
            message.fields.append(parse_field(line))
        elif head["kind"] == "oneof":
            choices = [parse_field(choice) for choice in line.children]
            message.fields += choices
            message.oneofs.append(Oneof(head["name"], line.comment, [choice.name for choice in choices]))
        else:
            add_block(api, line, prefix=f"{name}.")


def parse_method(service: str, line: Declaration) -> Method:
    match = line.match(METHOD)
    return Method(service, match["name"], line.required_comment(), match["signature"], match["request"], match["response"])


def parse_field(line: Declaration) -> Field:
    match = line.match(FIELD)
    return Field(match["name"], line.comment, match["type"] or match["value"], match["label"], match["key"])
