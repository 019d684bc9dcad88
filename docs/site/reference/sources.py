"""What the pages are generated from: the repository's files, the program, and a running node."""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# Generous, because a development build on a busy machine is slow.
TIMEOUT_SECONDS = 120
# The defaults of the caches follow the node's memory, so the node must not take the machine's.
NODE_MEMORY_MIB = 2048


class SourceError(Exception):
    """A source cannot be read or understood, or it lacks a description. The message says where."""


@dataclass(frozen=True)
class Node:
    """A running cluster of one node, with its addresses as HOST:PORT."""

    grpc_address: str
    http_address: str

    def get(self, path: str) -> str:
        """Returns the body of the response to an HTTP request, such as for `/metrics`."""
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(f"http://{self.http_address}{path}", timeout=TIMEOUT_SECONDS) as response:
            return response.read().decode("utf-8")


class Sources:
    """Use it in a `with` statement, whose end stops the node and deletes its files."""

    def __init__(self, binary: Path):
        self.root = ROOT
        self._binary = binary
        self._folder = tempfile.TemporaryDirectory(prefix="cirrus-reference-")
        self._process: subprocess.Popen | None = None
        self._node: Node | None = None

    def __enter__(self) -> Sources:
        return self

    def __exit__(self, *_exception) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
        self._folder.cleanup()

    def read(self, path: str | Path) -> str:
        """Returns the text of a file, by its path from the repository's root."""
        try:
            return (self.root / path).read_text(encoding="utf-8")
        except OSError as error:
            raise SourceError(f"{path} cannot be read: {error.strerror}") from error

    def run(self, *arguments: str) -> str:
        """Returns what `cirrus` prints with these arguments. To address the node, pass `--endpoints` with `node().grpc_address`."""
        ended = self._run(*arguments)
        if ended.returncode != 0:
            raise SourceError(f"`cirrus {' '.join(arguments)}` exited with {ended.returncode}:\n{ended.stdout}{ended.stderr}")
        return ended.stdout

    def node(self) -> Node:
        """Returns the temporary node, which the first call starts."""
        if not self._node:
            self._node = self._start_node()
        return self._node

    def _run(self, *arguments: str) -> subprocess.CompletedProcess:
        # The help shows the name by which the program was called, whatever the name of its file is.
        command = ["cirrus", *arguments]
        output = {"capture_output": True, "encoding": "utf-8"}
        return subprocess.run(command, executable=self._binary, timeout=TIMEOUT_SECONDS, check=False, **output, **self._isolation())

    def _isolation(self) -> dict:
        """Returns the options for a process that sees neither the developer's variables nor a running `cirrus dev`."""
        folder = self._folder.name
        return {"cwd": folder, "env": {"HOME": folder, "PATH": os.environ["PATH"]}, "stdin": subprocess.DEVNULL}

    def _start_node(self) -> Node:
        node = node_on_free_ports()
        log = Path(self._folder.name, "node.log")
        addresses = ["--listen", node.grpc_address, "--http-listen", node.http_address]
        command = [self._binary, "serve", *addresses, "--memory-mib", str(NODE_MEMORY_MIB)]
        with log.open("wb") as output:
            self._process = subprocess.Popen(command, stdout=output, stderr=output, **self._isolation())

        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._run("health", "--address", node.http_address).returncode != 0:
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise SourceError(f"the temporary node did not become ready:\n{log.read_text(encoding='utf-8')}")
            time.sleep(0.2)
        return node


def node_on_free_ports() -> Node:
    with socket.create_server(("127.0.0.1", 0)) as grpc, socket.create_server(("127.0.0.1", 0)) as http:
        return Node(f"127.0.0.1:{grpc.getsockname()[1]}", f"127.0.0.1:{http.getsockname()[1]}")
