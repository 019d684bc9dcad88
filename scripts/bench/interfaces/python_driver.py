"""Does the works through the Python client."""

import cirrus

from .driver import SELECT, UPDATE, Task, main


class PythonDriver:
    def __init__(self, task: Task) -> None:
        self.task = task
        self.client = cirrus.connect(task.grpc_address)
        self.rows = self.client.sql("bench", "rows")

    def put(self) -> int:
        self.client.put("value", b"x" * self.task.size)
        return self.task.size

    def get(self) -> int:
        return len(self.client.get("value") or b"")

    def scan(self) -> int:
        return sum(1 for _ in self.client.scan(prefix="key/"))

    def call(self) -> int:
        return len(self.client.call("bench.echo", "key", list(range(self.task.size))))

    def insert(self) -> int:
        return self.client.sql("bench", "inserts").insert_many("t", ["name", "amount"], self.task.rows())

    def query(self) -> int:
        return len(self.rows.query(SELECT))

    def watch(self) -> int:
        changes = self.client.watch("key/", position=self.task.position)
        count = 0
        while count < self.task.size:
            count += len(next(changes))
        return count

    def live(self) -> int:
        results = self.rows.live(SELECT)
        next(results)
        self.rows.execute(UPDATE)
        return len(next(results))


main(PythonDriver)
