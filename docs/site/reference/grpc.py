"""The two pages of the gRPC API, from the .proto files.

A method's section shows its request and its response. Every other type has a section of its own, on the first page that needs the type.
Services and methods must have a comment. Types and fields need none, since a name such as `key` may say enough.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from . import markdown, prose
from .grpc_methods import FOR_ADMINISTRATION, FOR_APPLICATIONS
from .proto import SCALARS, Api, Enum, Field, Message, Method, Oneof, read_api
from .sources import SourceError, Sources

TABLES_FILE = "docs/site/reference/grpc_methods.py"


@dataclass
class Page:
    path: str
    methods: list[Method]
    # The types that have a section of their own on this page.
    type_names: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Section:
    """The place that describes a type."""

    path: str
    title: str


def pages(sources: Sources) -> dict[str, str]:
    api = read_api(sources)
    applications = Page("docs/reference/grpc.md", find_methods(api, FOR_APPLICATIONS))
    administration = Page("docs/reference/grpc-admin.md", find_methods(api, FOR_ADMINISTRATION))
    check_each_method_is_listed_once(api, applications.methods + administration.methods)

    sections: dict[str, Section] = {}
    place_types(applications, types_used_by(api, applications.methods), sections)
    place_types(administration, set(api.types), sections)
    return {page.path: Renderer(api, page, sections).render() for page in (applications, administration)}


def find_methods(api: Api, table: dict[str, str]) -> list[Method]:
    methods = {full_name(method): method for service in api.services.values() for method in service.methods}
    names = [f"{service}.{name}" for service, listed in table.items() for name in listed.split()]
    unknown = [name for name in names if name not in methods]
    if unknown:
        raise SourceError(f"{TABLES_FILE} lists methods that do not exist: {', '.join(unknown)}")
    return [methods[name] for name in names]


def check_each_method_is_listed_once(api: Api, listed: list[Method]) -> None:
    counts = Counter(listed)
    for service in api.services.values():
        for method in service.methods:
            if counts[method] != 1:
                raise SourceError(f"{full_name(method)} must be in exactly one of the tables in {TABLES_FILE}")


def full_name(method: Method) -> str:
    return f"{method.service}.{method.name}"


def method_title(method: Method) -> str:
    # The site's search splits words at spaces, but not at dots.
    return f"{method.service}: {method.name}"


def types_used_by(api: Api, methods: list[Method]) -> set[str]:
    """Returns the methods' requests and responses, and all types within them."""
    found = set()
    pending = [name for method in methods for name in (method.request, method.response)]
    while pending:
        name = pending.pop()
        if name in found or name in SCALARS:
            continue
        found.add(name)
        if isinstance(api.types[name], Message):
            pending += [api.resolve(member.type, name) for member in api.types[name].fields]
    return found


def place_types(page: Page, names: set[str], sections: dict[str, Section]) -> None:
    """Adds a section on this page to `sections` for each of these types that has none yet."""
    for method in page.methods:
        for name in (method.request, method.response):
            sections.setdefault(name, Section(page.path, method_title(method)))
    page.type_names = sorted(names - set(sections))
    sections.update({name: Section(page.path, name) for name in page.type_names})


@dataclass(frozen=True)
class Renderer:
    api: Api
    page: Page
    sections: dict[str, Section]

    def render(self) -> str:
        services = dict.fromkeys(method.service for method in self.page.methods)
        types = map(self.type_section, self.page.type_names)
        return markdown.join([*map(self.service_section, services), markdown.heading(2, "Messages and enums"), *types])

    def service_section(self, name: str) -> str:
        methods = [method for method in self.page.methods if method.service == name]
        links = ", ".join(f"[{method.name}]({markdown.anchor(method_title(method))})" for method in methods)
        head = [markdown.heading(2, name), prose.render(self.api.services[name].comment), f"Methods: {links}."]
        return markdown.join([*head, *map(self.method_section, methods)])

    def method_section(self, method: Method) -> str:
        parts = [
            markdown.heading(3, method_title(method)),
            prose.render(method.comment),
            markdown.block(full_name(method) + method.signature),
        ]
        for role, name in {"Request": method.request, "Response": method.response}.items():
            parts += [f"**{role}:** {markdown.code(name)}", self.message(self.api.types[name])]
        return markdown.join(parts)

    def type_section(self, name: str) -> str:
        declared = self.api.types[name]
        body = render_enum(declared) if isinstance(declared, Enum) else self.message(declared)
        return markdown.join([markdown.heading(3, name), body])

    def message(self, message: Message) -> str:
        rows = [[markdown.code(member.name), self.field_type(member, message), prose.cell(member.comment)] for member in message.fields]
        fields = markdown.table(["Field", "Type", "Description"], rows) if rows else "This message has no fields."
        return markdown.join([prose.render(message.comment), fields, *map(render_oneof, message.oneofs)])

    def field_type(self, member: Field, message: Message) -> str:
        shown = self.type_link(self.api.resolve(member.type, message.name))
        if member.map_key:
            return f"map from {member.map_key} to {shown}"
        return f"{member.label} {shown}" if member.label else shown

    def type_link(self, name: str) -> str:
        if name in SCALARS:
            return name
        section = self.sections[name]
        file = "" if section.path == self.page.path else Path(section.path).name
        return f"[{name}]({file}{markdown.anchor(section.title)})"


def render_enum(enum: Enum) -> str:
    rows = ([markdown.code(name), prose.cell(comment)] for name, comment in enum.values.items())
    return markdown.join([prose.render(enum.comment), markdown.table(["Value", "Description"], rows)])


def render_oneof(oneof: Oneof) -> str:
    names = ", ".join(map(markdown.code, oneof.field_names))
    return f"The oneof {markdown.code(oneof.name)} holds at most one of {names}. {prose.cell(oneof.comment)}".strip()
