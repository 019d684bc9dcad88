"""The page of limits. limit_list.py names the limits, and this module reads their values from the Rust code."""

from __future__ import annotations

import ast
import operator
import re
import textwrap
from dataclasses import dataclass

from . import comments, errors, markdown
from .limit_list import BYTES, COUNT, MILLISECONDS, TOPICS, Constant, Fixed, Setting
from .sources import SourceError, Sources

PAGE = "docs/reference/limits.md"
SOURCE = "crates/base/proto/src/limits.rs"
# The struct behind each section of the configuration.
STRUCTS = {"limits": "Limits", "sql": "SqlLimits"}
OPERATORS = {ast.Add: operator.add, ast.Mult: operator.mul, ast.LShift: operator.lshift}
# The units in which values are shown, the largest first.
UNITS = {
    BYTES: [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")],
    MILLISECONDS: [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes"), (1000, "seconds"), (1, "ms")],
    COUNT: [(1, "")],
}


@dataclass(frozen=True)
class Field:
    """A setting, as its struct has it."""

    default: str
    comment: str


def evaluate(expression: str, code: str) -> int:
    """Returns the value of a Rust expression of whole numbers, and of the constants in `code`. A duration gives milliseconds."""

    def value(node: ast.AST) -> int:
        if isinstance(node, ast.Constant) and isinstance(node.value, int):
            return node.value
        if isinstance(node, ast.BinOp) and type(node.op) in OPERATORS:
            return OPERATORS[type(node.op)](value(node.left), value(node.right))
        if isinstance(node, ast.Name):
            return evaluate(definition(node.id, code), code)
        raise SourceError(f"cannot evaluate `{expression}`")

    try:
        return value(ast.parse(expression.replace("Duration::from_secs", "1000 * "), mode="eval").body)
    except SyntaxError as error:
        raise SourceError(f"cannot parse `{expression}`") from error


def definition(name: str, code: str) -> str:
    """Returns the expression of a constant, or of a pair such as `(Limit::NAME, 100)`."""
    found = re.findall(rf"\bconst {name}: [^=]+= ([^;]+);", code) + re.findall(rf"\(Limit::{name}, ([^)]+)\)", code)
    if len(found) != 1:
        raise SourceError(f"{name} is defined {len(found)} times instead of once")
    return found[0]


def quantity(number: int, unit: str) -> str:
    """Returns a number in the largest unit that divides it, such as "4 KiB"."""
    size, name = next((size, name) for size, name in UNITS[unit] if number % size == 0)
    return f"{number // size:,} {name.removesuffix('s') if number == size and name != 'ms' else name}".strip()


def constant_text(sources: Sources, constant: Constant, unit: str) -> str:
    """Returns a constant's value, or both ends of a range."""
    path = f"crates/{constant.path}"
    code = sources.read(path)
    try:
        ends = definition(constant.name, code).split("..=")
        return " to ".join(quantity(evaluate(end, code) // constant.divisor, unit) for end in ends)
    except SourceError as error:
        raise SourceError(f"{path}: {error}") from error


def read_fields(sources: Sources) -> dict[str, Field]:
    """Returns the fields of all structs by the names of their settings, such as limits.key_bytes."""
    fields = {}
    for section, struct in STRUCTS.items():
        body = re.search(rf"const DEFAULT: {struct} = {struct} \{{(.*?)\}};", sources.read(SOURCE), re.DOTALL)
        defaults = dict(re.findall(r"(\w+): (.+),", body[1] if body else ""))
        for row in comments.rows(sources, SOURCE, f"pub struct {struct} {{", r"pub (?P<name>\w+): \w+,"):
            name = row.match["name"]
            if name not in defaults:
                raise SourceError(f"{SOURCE}: cannot find the default of {struct}::{name}")
            fields[f"{section}.{name}"] = Field(defaults[name], row.comment)
    return fields


def check_list(sources: Sources, fields: dict[str, Field]) -> None:
    """Fails unless the list has exactly the settings of the structs, and names only errors that exist."""
    limits = [limit for topic in TOPICS.values() for limit in topic]
    differing = fields.keys() ^ {limit.name for limit in limits if isinstance(limit, Setting)}
    if differing:
        raise SourceError(f"limit_list.py and {SOURCE} differ in these settings: {', '.join(sorted(differing))}")
    unknown = {limit.error for limit in limits if limit.error} - {row.match["name"] for row in errors.read_reasons(sources)}
    if unknown:
        raise SourceError(f"limit_list.py names unknown errors: {', '.join(sorted(unknown))}")


def unit_of(setting: str) -> str:
    if "_bytes" in setting:
        return BYTES
    return MILLISECONDS if setting.endswith("_ms") else COUNT


def setting_facts(sources: Sources, setting: Setting, field: Field) -> str:
    unit = unit_of(setting.name)
    default = field.default if field.default in ("true", "false") else quantity(evaluate(field.default, ""), unit)
    maximum = f" Can be raised to {constant_text(sources, setting.maximum, unit)}." if setting.maximum else ""
    return f"Default: **{default}**.{maximum} Setting: `{setting.name}`."


def entry(sources: Sources, limit: Setting | Fixed, fields: dict[str, Field]) -> str:
    if isinstance(limit, Setting):
        facts = setting_facts(sources, limit, fields[limit.name])
        text = f"{fields[limit.name].comment} {limit.text}"
    else:
        facts = f"Fixed: **{constant_text(sources, limit.constant, limit.unit)}**."
        text = limit.text
    if limit.error:
        facts += f"\nError: [`{limit.error}`](errors.md{markdown.anchor(limit.error)})."
    return markdown.join([markdown.heading(3, limit.title), facts, textwrap.fill(text, 110, break_on_hyphens=False)])


def pages(sources: Sources) -> dict[str, str]:
    fields = read_fields(sources)
    check_list(sources, fields)
    parts = []
    for topic, limits in TOPICS.items():
        parts.append(markdown.heading(2, topic))
        parts.extend(entry(sources, limit, fields) for limit in limits)
    return {PAGE: markdown.join(parts)}
