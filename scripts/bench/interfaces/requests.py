"""The works that all interfaces offer, and the data that they need.

A driver is a program that does a work through one interface. Its arguments are `GRPC_ADDRESS HTTP_ADDRESS WORK SIZE POSITION`. It does the work
once, and then at least three times and for at least half a second. It fails unless each result has SIZE items, and prints the median in seconds.

| work | one repetition |
| --- | --- |
| put | stores SIZE bytes in the key `value` |
| get | reads that key |
| scan | reads the SIZE keys with the prefix `key/` |
| call | passes a list of SIZE integers through `bench.echo` |
| insert | adds SIZE rows to the table `t` of the database `bench/inserts`, at most 5,000 in one request |
| query | reads the SIZE rows of the table `t` of `bench/rows` |
| watch | reads the SIZE changes of keys with the prefix `key/` that follow POSITION |
| live | subscribes to that query, changes a row, and waits for the second result |
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from comparison.processes import run

from .cluster import TABLE, Cluster, check_count, cluster_with_procedures
from .drivers import Driver

# The second size is about ten times the usual one.
SIZES = {
    "put": (100, 100_000),
    "get": (100, 100_000),
    "scan": (10, 100_000),
    "call": (1, 10_000),
    "insert": (10, 20_000),
    "query": (10, 50_000),
    "watch": (10, 20_000),
    "live": (10, 10_000),
}
UNITS = {"put": "bytes", "get": "bytes", "scan": "keys", "call": "numbers", "insert": "rows", "query": "rows", "watch": "keys", "live": "rows"}


def measure(binary: Path, shards: int, work: str, size: int, drivers: list[Driver]) -> list[float]:
    """Returns the seconds that each driver needs for one repetition."""
    with cluster_with_procedures(binary, shards) as cluster:
        position = prepare(cluster, work, size)

        seconds = []
        for driver in drivers:
            clear_written(cluster, work)
            output = run(*driver.command, cluster.grpc_address, cluster.http_address, work, size, position, env=driver.environment)
            check_written(cluster, work, size)
            seconds.append(float(output))
        return seconds


def prepare(cluster: Cluster, work: str, size: int) -> str:
    """Stores what the work reads, and returns a watch's position before that."""
    position = watch_position(cluster)

    if work == "get":
        cluster.cirrus("put", "value", "x" * size)
    if work in ("scan", "watch"):
        cluster.cirrus("import", "json", cluster.write_keys("key/", size))
    if work in ("query", "live"):
        cluster.cirrus("sql", "exec", "bench/rows", *TABLE)
        cluster.add_rows("bench/rows", size)
    return position


def clear_written(cluster: Cluster, work: str) -> None:
    if work == "put":
        cluster.cirrus("put", "value", "")
    if work == "insert":
        cluster.cirrus("sql", "exec", "bench/inserts", "DROP TABLE IF EXISTS t", *TABLE)


def check_written(cluster: Cluster, work: str, size: int) -> None:
    if work == "put":
        check_count("bytes", cluster.cirrus("get", "value").count("x"), size)
    if work == "insert":
        # Each repetition inserts the same names.
        check_count("names", cluster.count_rows("bench/inserts", "DISTINCT name"), size)


def watch_position(cluster: Cluster) -> str:
    # Without any change, the position is only in the advice "--position POSITION resumes from here".
    command = [str(cluster.binary), "--endpoints", cluster.grpc_address, "watch", "key/", "--until-now"]
    advice = subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()
    return advice[advice.index("--position") + 1]
