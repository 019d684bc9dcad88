"""Does the works through the command line, which starts a process for each request."""

import json
import os
import subprocess

from .driver import SELECT, UPDATE, Task, insert_statement, main


class CommandLineDriver:
    def __init__(self, task: Task) -> None:
        self.task = task
        self.program = [os.environ["BENCH_BINARY"], "--endpoints", task.grpc_address, "-o", "json"]

    def cirrus(self, *arguments: str) -> bytes:
        return subprocess.run([*self.program, *arguments], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=True).stdout

    def put(self) -> int:
        self.cirrus("put", "value", "x" * self.task.size)
        return self.task.size

    def get(self) -> int:
        return len(json.loads(self.cirrus("get", "value"))["value"])

    def scan(self) -> int:
        return len(json.loads(self.cirrus("scan", "--prefix", "key/")))

    def call(self) -> int:
        numbers = json.dumps(list(range(self.task.size)))
        return len(json.loads(self.cirrus("call", "bench.echo", "--key", "key", "--json", numbers))["value"])

    def insert(self) -> int:
        count = 0
        for rows in self.task.row_steps():
            statement = insert_statement([f"('{name}', {amount})" for name, amount in rows])
            count += json.loads(self.cirrus("sql", "exec", "bench/inserts", statement))["results"][0]["affected_rows"]
        return count

    def query(self) -> int:
        return len(json.loads(self.cirrus("sql", "query", "bench/rows", SELECT))["results"][0]["rows"])

    def watch(self) -> int:
        lines = self.cirrus("watch", "key/", "--position", self.task.position, "--until-now").splitlines()
        return sum(len(json.loads(line)["keys"]) for line in lines)

    def live(self) -> int:
        with subprocess.Popen([*self.program, "sql", "query", "bench/rows", SELECT, "--watch"], stdout=subprocess.PIPE) as watcher:
            assert watcher.stdout is not None
            try:
                json.loads(watcher.stdout.readline())
                self.cirrus("sql", "exec", "bench/rows", UPDATE)
                return len(json.loads(watcher.stdout.readline())["results"][0]["rows"])
            finally:
                watcher.kill()


main(CommandLineDriver)
