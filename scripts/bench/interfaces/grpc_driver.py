"""Does the works through stubs that are generated for Python, as a user of any language without a client would."""

import json

import grpc

from .driver import SELECT, UPDATE, Task, insert_statement, main

key_messages, key_services = grpc.protos_and_services("cirrus/v1/key_value.proto")
call_messages, call_services = grpc.protos_and_services("cirrus/v1/procedures.proto")
sql_messages, sql_services = grpc.protos_and_services("cirrus/v1/sql.proto")
live_messages, live_services = grpc.protos_and_services("cirrus/v1/live.proto")

ROWS = {"user": b"bench", "dbname": "rows"}
QUERY = {"database": ROWS, "statements": [{"sql": SELECT}]}


class GrpcDriver:
    def __init__(self, task: Task) -> None:
        channel = grpc.insecure_channel(task.grpc_address)
        self.task = task
        self.keys = key_services.KeyValueStub(channel)
        self.procedures = call_services.ProceduresStub(channel)
        self.sql = sql_services.SqlStub(channel)
        self.subscriptions = live_services.LiveStub(channel)

    def put(self) -> int:
        self.keys.Put(key_messages.PutRequest(key=b"value", value=b"x" * self.task.size))
        return self.task.size

    def get(self) -> int:
        return len(self.keys.Get(key_messages.GetRequest(key=b"value")).value)

    def scan(self) -> int:
        return sum(len(page.pairs) for page in self.keys.Scan(key_messages.ScanRequest(prefix=b"key/")))

    def call(self) -> int:
        numbers = {"list": {"values": [{"int64": number} for number in range(self.task.size)]}}
        response = self.procedures.Call(call_messages.CallRequest(procedure="bench.echo", key=b"key", values=[numbers]))
        return len(json.loads(response.result))

    def insert(self) -> int:
        count = 0
        for rows in self.task.row_steps():
            parameters = [cell for name, amount in rows for cell in ({"text": name}, {"int64": amount})]
            statement = {"sql": insert_statement(["(?, ?)"] * len(rows)), "parameters": parameters}
            request = sql_messages.SqlExecuteRequest(database={"user": b"bench", "dbname": "inserts"}, statements=[statement])
            count += self.sql.Execute(request).results[0].affected_rows
        return count

    def query(self) -> int:
        return len(self.sql.Query(sql_messages.SqlQueryRequest(**QUERY)).results[0].rows)

    def watch(self) -> int:
        responses = self.keys.Watch(key_messages.WatchRequest(prefix=b"key/", position=self.task.position))
        count = 0
        while count < self.task.size:
            count += sum(len(change.keys) for change in next(responses).changes)
        responses.cancel()
        return count

    def live(self) -> int:
        stream = self.subscriptions.Subscribe(live_messages.SubscribeRequest(queries=[{"sql": QUERY}]))
        results = (response.sql.results[0] for response in stream if response.HasField("sql"))
        next(results)
        self.sql.Execute(sql_messages.SqlExecuteRequest(database=ROWS, statements=[{"sql": UPDATE}]))
        count = len(next(results).rows)
        stream.cancel()
        return count


main(GrpcDriver)
