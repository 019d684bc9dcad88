"""Finds the crates that are linked into the binary."""

import json
import platform
import subprocess

metadata = json.loads(
    subprocess.run(
        ["cargo", "metadata", "--format-version=1", "--locked", f"--filter-platform={platform.machine()}-unknown-linux-gnu"],
        check=True,
        stdout=subprocess.PIPE,
    ).stdout
)
packages = {package["id"]: package for package in metadata["packages"]}
nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}


def linked():
    """The packages that are linked into the command-line program, without those that are only needed to build or test it."""
    waiting = [id for id, package in packages.items() if package["name"] == "cirrus"]
    found = set()
    while waiting:
        id = waiting.pop()
        if id in found or any("proc-macro" in target["kind"] for target in packages[id]["targets"]):
            continue
        found.add(id)
        for dependency in nodes[id]["deps"]:
            # Crates with this suffix contain C or C++ code that is linked, although cargo lists them as build dependencies.
            brings_source = packages[dependency["pkg"]]["name"].endswith("-src")
            if brings_source or any(kind["kind"] is None for kind in dependency["dep_kinds"]):
                waiting.append(dependency["pkg"])
    return [packages[id] for id in found if packages[id]["source"]]
