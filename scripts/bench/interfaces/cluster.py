"""A new cluster with the benchmark's procedures, and the data that several works need."""

from __future__ import annotations

import contextlib
import json
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from comparison.processes import HOST, Failure, Servers, run, wait_until
from comparison.systems import CirrusCluster

NODES = 3
TIMEOUT_MS = 600_000
VALUE_BYTES = 100
TABLE = ["CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, amount INTEGER)", "CREATE INDEX names ON t (name)"]


@dataclass
class Cluster:
    binary: Path
    directory: Path
    # The addresses of the node that leads the first data shard.
    grpc_address: str
    http_address: str

    def cirrus(self, *arguments: object) -> str:
        """Runs a command of the command line, and returns its output."""
        return str(run(self.binary, "--endpoints", self.grpc_address, "--timeout-ms", TIMEOUT_MS, *arguments))

    def write_keys(self, prefix: str, count: int) -> Path:
        """Writes a file for `cirrus import json`, with random values."""
        generator = random.Random(count)
        path = self.directory / "keys.jsonl"
        with path.open("w") as file:
            for number in range(count):
                print(json.dumps({"key": f"{prefix}{number:08}", "value": generator.randbytes(VALUE_BYTES // 2).hex()}), file=file)
        return path

    def count_keys(self, prefix: str) -> int:
        return int(self.cirrus("count", "--prefix", prefix))

    def add_rows(self, database: str, count: int) -> None:
        """Adds rows with random names to the `TABLE`, with one statement."""
        numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})"
        self.cirrus("sql", "exec", database, f"{numbers} INSERT INTO t (name, amount) SELECT hex(randomblob(12)), i FROM n")

    def count_rows(self, database: str, counted: str = "*") -> int:
        answer = json.loads(self.cirrus("sql", "query", database, f"SELECT count({counted}) FROM t", "-o", "json"))
        return int(answer["results"][0]["rows"][0][0])


def check_count(what: str, actual: int, expected: int) -> None:
    if actual != expected:
        raise Failure(f"found {actual} {what} instead of {expected}")


@contextlib.contextmanager
def empty_cluster(binary: Path, shards: int) -> Iterator[Cluster]:
    with Servers() as servers:
        servers.require_disk()
        nodes = CirrusCluster(servers, binary, NODES, shards)
        # A restore needs every node to have loaded the catalog.
        wait_until("the cluster is ready", lambda: "ready: " in servers.log.read_text())

        port = nodes.base_port + wait_until("the shard has a leader", lambda: nodes.leaders()[0])
        yield Cluster(binary, servers.directory, f"{HOST}:{port}", f"{HOST}:{port + CirrusCluster.HTTP_PORTS}")


@contextlib.contextmanager
def cluster_with_procedures(binary: Path, shards: int) -> Iterator[Cluster]:
    with empty_cluster(binary, shards) as cluster:
        wait_until("the cluster takes timers", lambda: cluster.cirrus("proc", "upload", Path(__file__).with_name("bench.lua")))
        yield cluster
