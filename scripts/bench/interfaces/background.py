"""The works that the cluster does by itself, or that users start from the command line. Each is done once."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .cluster import TABLE, TIMEOUT_MS, Cluster, check_count, cluster_with_procedures, empty_cluster

# One call sets at most this many timers, or sends this many messages.
ITEMS_PER_CALL = 1000
POLL_SECONDS_PER_ITEM = 2e-6
# A database is loaded with this many statements.
LOAD_STEPS = 10


class Timings:
    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    @contextlib.contextmanager
    def of(self, step: str) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.seconds[step] = time.perf_counter() - began


@dataclass
class Setup:
    cluster: Cluster
    shards: int
    size: int
    timings: Timings


def run_handlers(setup: Setup, step: str, procedure: str) -> None:
    """Starts timers or messages, and waits until each handler has written its key."""
    cluster = setup.cluster
    with setup.timings.of(step):
        for first in range(0, setup.size, ITEMS_PER_CALL):
            cluster.cirrus("call", procedure, "--key", f"user-{first}", min(ITEMS_PER_CALL, setup.size - first))
        deadline = time.monotonic() + TIMEOUT_MS / 1000
        done = 0
        while done < setup.size and time.monotonic() < deadline:
            # Counting many keys would otherwise take the processors from the handlers.
            time.sleep(setup.size * POLL_SECONDS_PER_ITEM)
            done = cluster.count_keys("done/")
    check_count("keys of handlers", done, setup.size)


def timers(setup: Setup) -> None:
    run_handlers(setup, "set and fire timers", "bench.set_timers")


def messages(setup: Setup) -> None:
    run_handlers(setup, "send and deliver messages", "bench.send_messages")


def keys(setup: Setup) -> None:
    cluster = setup.cluster
    file = cluster.write_keys("key/", setup.size)
    archive = cluster.directory / "archive"

    with setup.timings.of("import keys"):
        cluster.cirrus("import", "json", file)
    with setup.timings.of("export keys"):
        exported = cluster.cirrus("export")
    check_count("exported keys", exported.count('"type":"key"'), setup.size)

    with setup.timings.of("back up keys"):
        cluster.cirrus("backup", "create", archive, "--once")
    with empty_cluster(cluster.binary, setup.shards) as restored:
        with setup.timings.of("restore keys"):
            restored.cirrus("restore", archive)
        check_count("restored keys", restored.count_keys("key/"), setup.size)


def database(setup: Setup) -> None:
    cluster = setup.cluster
    file = cluster.directory / "rows.sqlite"
    cluster.cirrus("sql", "exec", "bench/rows", *TABLE)

    with setup.timings.of("load indexed rows"):
        for _ in range(LOAD_STEPS):
            cluster.add_rows("bench/rows", setup.size // LOAD_STEPS)
    with setup.timings.of("export rows"):
        cluster.cirrus("sql", "export", "bench/rows", file)
    with setup.timings.of("import rows"):
        cluster.cirrus("sql", "import", "bench/copy", file)
    check_count("imported rows", cluster.count_rows("bench/copy"), setup.size)


@dataclass
class Work:
    run: Callable[[Setup], None]
    sizes: tuple[int, int]


WORKS = {
    "timers": Work(timers, (100, 50_000)),
    "messages": Work(messages, (100, 50_000)),
    "keys": Work(keys, (100, 500_000)),
    "database": Work(database, (100, 500_000)),
}


def measure(binary: Path, shards: int, work: str, size: int) -> dict[str, float]:
    """Returns the seconds that each step of a work has taken."""
    timings = Timings()
    with cluster_with_procedures(binary, shards) as cluster:
        WORKS[work].run(Setup(cluster, shards, size, timings))
    return timings.seconds
