"""Does the works through the HTTP API, with Python's own client."""

import contextlib
import json
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPResponse
from typing import Any
from urllib.parse import urlencode

from .driver import SELECT, UPDATE, Task, insert_statement, main


def send(connection: HTTPConnection, method: str, path: str, body: bytes = b"") -> HTTPResponse:
    connection.request(method, path, body)
    response = connection.getresponse()
    if response.status != 200:
        raise RuntimeError(response.read().decode())
    return response


class HttpDriver:
    def __init__(self, task: Task) -> None:
        self.task = task
        self.connection = HTTPConnection(task.http_address)

    def post(self, path: str, body: object) -> Any:
        return json.load(send(self.connection, "POST", path, json.dumps(body).encode()))

    @contextlib.contextmanager
    def events(self, path: str, **parameters: str) -> Iterator[Iterator[Any]]:
        with contextlib.closing(HTTPConnection(self.task.http_address)) as connection:
            lines = send(connection, "GET", f"{path}?{urlencode(parameters)}")
            yield (json.loads(line.removeprefix(b"data:")) for line in lines if line.startswith(b"data:"))

    def put(self) -> int:
        send(self.connection, "PUT", "/v1/keys/value", b"x" * self.task.size).read()
        return self.task.size

    def get(self) -> int:
        return len(send(self.connection, "GET", "/v1/keys/value").read())

    def scan(self) -> int:
        lines = send(self.connection, "GET", "/v1/keys?prefix=key/").read().splitlines()
        return len([json.loads(line) for line in lines])

    def call(self) -> int:
        return len(self.post("/v1/call/bench.echo?key=key", [list(range(self.task.size))]))

    def insert(self) -> int:
        count = 0
        for rows in self.task.row_steps():
            statement = {"sql": insert_statement(["(?, ?)"] * len(rows)), "parameters": [cell for row in rows for cell in row]}
            count += self.post("/v1/sql/bench/inserts/execute", statement)["results"][0]["affected_rows"]
        return count

    def query(self) -> int:
        return len(self.post("/v1/sql/bench/rows/query", {"sql": SELECT})["results"][0]["rows"])

    def watch(self) -> int:
        count = 0
        with self.events("/v1/watch", prefix="key/", position=self.task.position) as changes:
            while count < self.task.size:
                count += len(next(changes)["keys"])
        return count

    def live(self) -> int:
        with self.events("/v1/sql/bench/rows/live", sql=SELECT) as results:
            next(results)
            self.post("/v1/sql/bench/rows/execute", {"sql": UPDATE})
            return len(next(results)["results"][0]["rows"])


main(HttpDriver)
