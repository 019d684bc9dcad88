"""The client of Cirrus, a strongly consistent key-value service. docs/clients/python.md shows how to use it.

>>> import cirrus
>>> db = cirrus.connect("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103")
>>> db.put("greeting", "hello")
1
>>> db.get("greeting")
b'hello'
"""

from ._answers import Change, DeletedUser, Entry, Page, Rows, TransactionOutcome
from ._arguments import RequestId
from ._async_client import AsyncClient, AsyncConnection, AsyncDatabase, connect_async
from ._client import Client, Connection, Database, connect
from ._compare import Compare
from ._errors import CirrusError, ConditionFailed, NotFound, ProcedureFailed, SqlFailed, Unavailable
from ._native import Operation
from ._streams import AsyncLive, AsyncWatch, Live, Watch

__all__ = [
    "AsyncClient",
    "AsyncConnection",
    "AsyncDatabase",
    "AsyncLive",
    "AsyncWatch",
    "Change",
    "CirrusError",
    "Client",
    "Compare",
    "ConditionFailed",
    "Connection",
    "Database",
    "DeletedUser",
    "Entry",
    "Live",
    "NotFound",
    "Operation",
    "Page",
    "ProcedureFailed",
    "RequestId",
    "Rows",
    "SqlFailed",
    "TransactionOutcome",
    "Unavailable",
    "Watch",
    "connect",
    "connect_async",
]

# Make tracebacks and help() show these names without the private modules.
for _name in __all__:
    globals()[_name].__module__ = __name__
