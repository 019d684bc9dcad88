"""Runs table.json with the package `cirrus`, with and without asyncio. Usage: CIRRUS_ENDPOINTS=HOST:PORT,… driver.py"""

import asyncio
import inspect
import json
import pathlib
import time

import cirrus
from cirrus import Compare, Operation

METHODS = {"hours_left": "get_entry", "increment": "incr", "scan": "scan_page"}


def invoke(target, row):
    """Calls a row's method on a client, or on the class `Operation`."""
    if row["do"] == "batch":
        return target.batch(operations(row["writes"]))
    if row["do"] == "transact":
        when = [Compare.number_at_least(row["key"], row["at_least"])]
        return target.transact(when=when, then=operations(row["success"]), otherwise=operations(row["failure"]))

    arguments = {name: value for name, value in row.items() if name not in ("do", "gives")}
    if "ttl_ms" in arguments:
        arguments["ttl"] = arguments.pop("ttl_ms") / 1000
    if "by" in arguments:
        arguments["delta"] = arguments.pop("by")
    return getattr(target, METHODS.get(row["do"], row["do"]))(**arguments)


def operations(rows):
    return [invoke(Operation, row) for row in rows]


def text(value):
    return None if value is None else value.decode()


def plain(row, result):
    """Converts a result to the form in the table."""
    name = row["do"]
    if row.get("return_previous"):
        return result and text(result.value)
    if name == "get":
        return text(result)
    if name == "hours_left":
        return result.expires_at and round((result.expires_at - time.time()) / 3600)
    if name == "get_many":
        return [entry and text(entry.value) for entry in result]
    if name in ("put", "expire", "persist"):
        return result is not None
    if name == "scan":
        return {"values": [text(value) for _, value in result.pairs], "cursor": text(result.cursor)}
    if name == "batch":
        return list(map(plain, row["writes"], result))
    if name == "transact":
        branch = row["success" if result else "failure"]
        return {"succeeded": result.succeeded, "results": list(map(plain, branch, result.results))}
    return result


async def main():
    table = json.loads(pathlib.Path(__file__).with_name("table.json").read_bytes())
    for db in [cirrus.connect(timeout=60), await cirrus.connect_async(timeout=60)]:
        for row in table:
            try:
                result = invoke(db, row)
                result = plain(row, await result if inspect.isawaitable(result) else result)
            except cirrus.CirrusError as error:
                result = {"error": error.reason}
            # In JSON, unlike in Python, true differs from 1.
            assert json.dumps(result) == json.dumps(row["gives"]), f"{type(db).__name__}: {row} gives {result}"


asyncio.run(main())
