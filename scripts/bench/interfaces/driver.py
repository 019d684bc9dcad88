"""What the drivers in Python share. `requests` says what a driver does."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

REPETITIONS_MIN = 3
SECONDS_MIN = 0.5
# The command line takes a statement as one argument, which Linux limits to 128 KiB.
ROWS_PER_REQUEST = 5000

SELECT = "SELECT id, name, amount FROM t"
UPDATE = "UPDATE t SET amount = amount + 1 WHERE id = 1"


@dataclass
class Task:
    grpc_address: str
    http_address: str
    size: int
    position: str

    def rows(self) -> list[tuple[str, int]]:
        return [(f"name {number * 7919 % self.size}", number) for number in range(self.size)]

    def row_steps(self) -> Iterator[list[tuple[str, int]]]:
        rows = self.rows()
        for first in range(0, self.size, ROWS_PER_REQUEST):
            yield rows[first : first + ROWS_PER_REQUEST]


def insert_statement(values: list[str]) -> str:
    return "INSERT INTO t (name, amount) VALUES " + ", ".join(values)


def main(connect: Callable[[Task], object]) -> None:
    """Times a work. `connect` returns an object with a method for each work, which returns the number of its items."""
    grpc_address, http_address, work, size, position = sys.argv[1:]
    task = Task(grpc_address, http_address, int(size), position)
    method = getattr(connect(task), work)

    def repeat() -> float:
        began = time.perf_counter()
        count = method()
        seconds = time.perf_counter() - began
        if count != task.size:
            sys.exit(f"{work} has {count} items instead of {task.size}")
        return seconds

    repeat()
    durations: list[float] = []
    while len(durations) < REPETITIONS_MIN or sum(durations) < SECONDS_MIN:
        durations.append(repeat())
    print(statistics.median(durations))
