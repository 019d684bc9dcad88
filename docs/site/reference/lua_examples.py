"""Runs the examples of the Lua API. Each begins without data, because `cirrus eval` keeps no changes."""

import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .luau import Entry
from .sources import SourceError, Sources

# The library that the examples name.
SHOP = """
---@procedure add
function add(key, count) return kv.incr(key, count) end
---@procedure remind
function remind() end
---@procedure receive
---@on message
function receive() end
"""

# Defines `check`, which compares two lists of results.
PRELUDE = """
local function check(line, actual, expected)
    for index = 1, math.max(actual.n, expected.n) do
        local shown = json.encode({ actual[index] })
        assert(shown == json.encode({ expected[index] }), `{line}: result {index} is {shown}`)
    end
end
"""


def with_checks(example: str) -> str:
    """Returns code that also fails if a line's results differ from those after its `-->`."""
    checked = re.sub(r"^(.+) --> (.+)$", r"check([=[\1]=], table.pack(\1), table.pack(\2))", example, flags=re.MULTILINE)
    if "-->" in checked:
        raise SourceError(f"write each result as `EXPRESSION --> RESULT` on one line, so that it is checked:\n{example}")
    return PRELUDE + checked


@contextmanager
def folder_with_shop() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="cirrus-examples-") as folder:
        Path(folder, "shop.lua").write_text(SHOP, encoding="utf-8")
        yield Path(folder)


def check_present(entries: list[Entry]) -> None:
    for entry in entries:
        if not entry.example:
            raise SourceError(f"{entry.name} has no example")


def run_on_node(sources: Sources, entries: list[Entry], setup: str = "") -> None:
    """Evaluates each example after the code in `setup`."""
    check_present(entries)
    endpoints = ["--endpoints", sources.node().grpc_address]
    with folder_with_shop() as folder:
        sources.run("proc", "upload", str(folder / "shop.lua"), *endpoints)
    for entry in entries:
        try:
            sources.run("eval", "--key", "ada", setup + with_checks(entry.example), *endpoints)
        except SourceError as error:
            # The rest of the message repeats all the code.
            raise SourceError(f"the example of {entry.name} fails: {str(error).splitlines()[-1]}") from error


def run_as_tests(sources: Sources, entries: list[Entry]) -> None:
    check_present(entries)
    tests = [f"function test_{entry.name.replace('.', '_')}() {with_checks(entry.example)}\nend\n" for entry in entries]
    with folder_with_shop() as folder:
        (folder / "shop_test.lua").write_text("".join(tests), encoding="utf-8")
        sources.run("test", str(folder))
