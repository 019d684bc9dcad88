"""Tests all features of the package `cirrus` on a cluster.

Usage: CIRRUS_ENDPOINTS=HOST:PORT,… package.py
"""

import asyncio
import os
import pickle
import threading
import time
from functools import partial

import cirrus
from cirrus import Compare

LIBRARY = """
---@procedure echo
function echo(key, value) return value end
---@procedure keys
function keys(first, second, value) return { first, second, value } end
---@procedure read
---@read_only
function read(key) return kv.get(key) end
---@procedure sell
function sell(key) error("FAILED_PRECONDITION", "none left of " .. key, "SOLD_OUT") end
"""


def raises(kind, reason, function, *arguments, **options):
    """Checks that a function raises an exception of this type with this reason, and returns the exception."""
    try:
        answer = function(*arguments, **options)
    except Exception as error:
        assert type(error) is kind, f"{error!r} is no {kind.__name__}"
        assert reason in str(error), f"{error} does not say {reason}"
        return error
    raise AssertionError(f"{function.__name__}{arguments} answers {answer!r}")


def check_keys(db):
    version = db.put("k", "grün")
    assert db.get("k") == "grün".encode() == db.get(b"k")
    assert db.get("none") is None and db.get_entry("none") is None
    assert db.get("k", consistency="stale") in (None, "grün".encode())
    assert db.put("empty", b"") and db.get("empty") == b""
    failed = raises(cirrus.ConditionFailed, "CONDITION_FAILED", db.put, "k", "x", if_absent=True)
    assert failed.version == version and not failed.outcome_unknown
    again = db.put("k", bytearray(b"\x00\xff"), if_version=version, flags=7, ttl=100)
    entry = db.get_entry("k")
    assert entry[:2] == (b"\x00\xff", again) and entry.flags == 7 and again != version
    assert 0 < entry.expires_at - time.time() < 101, entry
    assert raises(cirrus.ConditionFailed, "no value", db.put, "none", "x", if_present=True).version == 0
    raises(cirrus.ConditionFailed, "nothing was written", db.delete, "k", if_version=version)
    assert db.delete("k", if_version=again) is True and db.delete("k") is False

    assert db.incr("n") == 1 and db.incr("n", -(2**63)) == -(2**63) + 1
    raises(cirrus.CirrusError, "INTEGER_OVERFLOW", db.incr, "n", -2)
    db.put("brief", "x", ttl=0.05)
    until = time.monotonic() + 10
    while db.get("brief") is not None:
        assert time.monotonic() < until, "the value does not expire"


def check_scans(db):
    for number in range(1100):
        db.put(f"{{scan}}{number:04}", str(number))
    pairs = list(db.scan(prefix="{scan}"))
    assert pairs == [(f"{{scan}}{number:04}".encode(), str(number).encode()) for number in range(1100)]
    assert list(db.keys("{scan}", start="{scan}0007", end="{scan}0009")) == [b"{scan}0007", b"{scan}0008"]
    assert [value for _, value in db.scan("{scan}", limit=2)] == [b"0", b"1"]
    assert list(db.scan("{none}")) == []


def check_calls(db):
    assert db.upload("check", LIBRARY) == 1
    values = [None, True, False, 0, 2**53 + 1, 2**63 - 1, -(2**63) + 1, 1.5, "", "grün", b"\xff\x00", [], ["a", [1]], {"a": {"b": [True]}}]
    for value in values:
        answer = db.call("check.echo", "k", value)
        assert answer == value and type(answer) is type(value), f"{value!r} comes back as {answer!r}"
    assert db.call("check.echo", "k", {"a": "b"}, as_bytes=True) == {b"a": b"b"}
    assert db.call("check.keys", 5, keys=["{t}1", b"{t}2"]) == ["{t}1", "{t}2", 5]
    assert raises(cirrus.ProcedureFailed, "none left of shoes", db.call, "check.sell", "shoes").procedure_reason == "SOLD_OUT"
    raises(cirrus.NotFound, "FUNCTION_NOT_FOUND", db.call, "check.none", "k")
    assert db.call("check.keys", 5, keys=["foo", "bar"]) == ["foo", "bar", 5]
    raises(cirrus.CirrusError, "LIBRARY_INVALID", db.upload, "check", "function (")


def refilled(*contents):
    reused = []
    for reused[:] in contents:
        yield reused


def check_call_many_returns_each_outcome_in_order(db):
    calls = [("check.echo", f"key-{number}", number) for number in range(2000)]
    calls[7] = ("check.sell", "shoes")
    calls[8] = ("check.keys", ["{t}1", "{t}2"], 5)
    outcomes = db.call_many(iter(calls))
    assert type(outcomes[7]) is cirrus.ProcedureFailed and outcomes[7].procedure_reason == "SOLD_OUT"
    assert outcomes[8] == ["{t}1", "{t}2", 5] and outcomes[:7] + outcomes[9:] == [*range(7), *range(9, 2000)]
    assert db.call_many([]) == [] and db.without_pipelining().call_many([("check.echo", "k", "a")], as_bytes=True) == [b"a"]

    assert db.call_many(("check.echo", "k", argument) for argument in refilled([1], [2])) == [[1], [2]]

    raises(TypeError, "must be a tuple", db.call_many, ["check.echo", "k"])
    raises(TypeError, "must be a tuple", db.call_many, [("check.echo",)])
    raises(ValueError, "at least one key", db.call_many, [("check.echo", [])])


def check_insert_many_says_how_far_it_got(db):
    bulk = db.sql("ada", "bulk")
    bulk.execute('CREATE TABLE "a ""b""" (id INTEGER PRIMARY KEY, "order")')
    insert = partial(bulk.insert_many, 'a "b"', ["id", "order"])
    count = partial(bulk.query, 'SELECT count(*) FROM "a ""b"""')
    assert insert([]) == 0 and insert((number, f"text {number}") for number in range(5345)) == 5345

    failed = raises(cirrus.SqlFailed, "the first 5000 rows", insert, [[number, None] for number in [*range(6000, 11500), 0]])
    assert failed.metadata["inserted_rows"] == "5000" and list(count()) == [(10345,)]

    valid = [(number, None) for number in range(12000, 18000)]
    raises(cirrus.CirrusError, "the row at index 6000 has 1", insert, [*valid, (1,)])
    raises(TypeError, "value 2 of a row", insert, [*valid, (1, [])])
    raises(TypeError, "a row must be a list or a tuple", insert, ["ab"])
    raises(TypeError, "list of names", bulk.insert_many, "t", "id", [])
    assert list(count()) == [(10345,)], "wrong arguments have inserted something"

    assert insert(refilled([-1, "a"], [-2, "b"])) == 2
    assert list(bulk.query('SELECT * FROM "a ""b""" WHERE id < 0 ORDER BY id')) == [(-2, "b"), (-1, "a")]


def check_databases(db):
    orders = db.sql("ada", "orders")
    created, inserted = orders.transaction(
        ["CREATE TABLE t (id INTEGER PRIMARY KEY, body, size REAL)", ("INSERT INTO t VALUES (?, ?, ?), (2, 'x', NULL)", [1, b"\xff", 0.5])]
    )
    assert len(created) == 0 and inserted.changed == 2 and inserted.last_row_id == 2
    rows = orders.execute("SELECT id, body AS text, size FROM t ORDER BY id")
    assert rows.columns == ("id", "text", "size") and list(rows) == [(1, b"\xff", 0.5), (2, "x", None)] and rows[1][1] == "x"
    assert list(orders.query("SELECT id FROM t WHERE body = :body", {"body": "x"})) == [(2,)]
    failed = raises(cirrus.SqlFailed, "SQL_CONSTRAINT", orders.transaction, ["DELETE FROM t", "INSERT INTO t (id) VALUES (3), (3)"])
    assert failed.metadata["statement"] == "1"
    assert len(orders.query("SELECT * FROM t")) == 2, "a transaction that failed left something"
    raises(cirrus.NotFound, "DATABASE_NOT_FOUND", db.sql("ada", "none").query, "SELECT 1")


def check_request_ids(db):
    """Each kind of write takes effect once, however often its id is repeated."""
    db.upload("once", "function add(key) return kv.incr(key) end")
    table = db.sql("once", "rows")
    table.execute("CREATE TABLE t (n)")
    add = [cirrus.Operation.incr("once")]
    for write in [
        partial(db.put, "once", "0"),
        partial(db.incr, "once"),
        partial(db.expire, "once", 3600),
        partial(db.persist, "once"),
        partial(db.batch, add),
        partial(db.transact, then=add),
        partial(db.call, "once.add", "once"),
        partial(db.delete, "once"),
        partial(table.execute, "INSERT INTO t VALUES (1)"),
    ]:
        request_id = cirrus.RequestId.new()
        assert repr(write(request_id=request_id)) == repr(write(request_id=request_id)), write


def check_comparisons(db):
    version = db.put("nine", "9")

    def holding(compare, operands):
        return [operand for operand in operands if db.transact(when=[compare("nine", operand)])]

    for name, expected in {"equals": [9], "differs": [8, 50], "less": [50], "at_most": [9, 50], "greater": [8], "at_least": [8, 9]}.items():
        assert holding(getattr(Compare, f"number_{name}"), [8, 9, 50]) == expected, name
    for name, expected in {"equals": ["9"], "differs": ["50", "a"], "less": ["a"], "greater": ["50"]}.items():
        assert holding(getattr(Compare, f"value_{name}"), ["50", "9", "a"]) == expected, name
    assert db.transact(when=[Compare.version_equals("nine", version), Compare.present("nine"), Compare.absent("none")])


def check_wrong_arguments(db):
    raises(TypeError, "must be str or bytes, not int", db.put, "k", 5)
    raises(TypeError, "only one of if_absent", db.put, "k", "v", if_absent=True, if_version=1)
    raises(ValueError, "ttl must be a number of seconds above 0, got 0", db.put, "k", "v", ttl=0)
    raises(ValueError, "ttl", db.put, "k", "v", ttl=float("nan"))
    raises(ValueError, "'linearizable', 'lease' or 'stale'", db.get, "k", consistency="fresh")
    raises(ValueError, "limit", db.scan, limit=0)
    raises(ValueError, "limit", db.scan_page, limit=0)
    raises(TypeError, "list of keys", db.get_many, "ab")
    raises(TypeError, "ttl_ms", db.put, "k", "v", ttl_ms=5)
    raises(TypeError, "a batch cannot contain a get", db.batch, [cirrus.Operation.get("k")])
    raises(OverflowError, "64-bit", db.incr, "n", 2**63)
    raises(OverflowError, "argument 1 does not fit", db.call, "check.echo", "k", 1, 2**63)
    raises(TypeError, "not set", db.call, "check.echo", "k", {1})
    raises(TypeError, "dict's keys", db.call, "check.echo", "k", {1: 2})
    raises(TypeError, "needs a key", db.call, "check.echo")
    raises(TypeError, "list of keys", db.call, "check.echo", keys="k")
    circle = []
    circle.append(circle)
    raises(ValueError, "nested more than", db.call, "check.echo", "k", circle)
    raises(TypeError, "parameter 1 must be", db.sql("ada", "orders").execute, "SELECT ?", [[]])
    raises(TypeError, "list, a tuple or a dict", db.sql("ada", "orders").execute, "SELECT ?", "a")
    error = raises(cirrus.CirrusError, "KEY_TOO_LARGE", db.put, "k" * 5000, "v")
    copy = pickle.loads(pickle.dumps(error))
    assert error.metadata["limit"] == "4096" and (type(copy), copy.metadata, str(copy)) == (type(error), error.metadata, str(error))


def check_threads(db):
    def count():
        for _ in range(50):
            db.incr("threads")

    threads = [threading.Thread(target=count) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db.get("threads") == b"400"


def check_forks(db):
    """Forked processes cannot use their parent's client, do not disturb it, and have their own request ids."""
    children = []
    for _ in range(3):
        child = os.fork()
        if child == 0:
            status = 1
            try:
                raises(RuntimeError, "connect again", db.incr, "forks")
                own = cirrus.connect()
                for _ in range(20):
                    own.incr("forks")
                del db
                status = 0
            finally:
                os._exit(status)
        children.append(child)
    for _ in range(20):
        db.incr("forks")
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0, 0]
    assert db.get("forks") == b"80"


def check_streams(db):
    watch, notes = db.watch("{watched}"), db.sql("watched", "notes")
    rows, values = notes.live("SELECT n * ? FROM t", [2]), db.live_call("check.read", "{watched}a")
    raises(cirrus.NotFound, "DATABASE_NOT_FOUND", next, rows)
    assert not rows.has_ended and next(values) is None
    notes.execute("CREATE TABLE t AS SELECT 21 AS n")
    version = db.put("{watched}a", "1")
    assert (list(next(rows)), next(values), next(watch)) == ([(42,)], "1", [cirrus.Change(b"{watched}a", b"1", version)])
    db.delete("{watched}a")
    assert next(db.watch("{watched}", position=watch.position)) == [(b"{watched}a", None, 0)]
    writing = notes.live("DELETE FROM t")
    raises(cirrus.SqlFailed, "SQL_READ_ONLY", next, writing)
    assert writing.has_ended


async def check_async():
    db = await cirrus.connect_async()
    await db.put("async", "a")
    assert await db.get("async") == b"a" and (await db.get_entry("async")).value == b"a"
    assert sorted(await asyncio.gather(*(db.incr("gathered") for _ in range(500)))) == list(range(1, 501))
    assert len([pair async for pair in db.scan("{scan}")]) == 1100
    assert [key async for key in db.keys("{scan}", limit=1)] == [b"{scan}0000"]
    assert await db.call("check.echo", "k", [1, {"a": None}]) == [1, {"a": None}]
    assert list(await db.sql("ada", "orders").query("SELECT count(*) FROM t")) == [(2,)]
    assert await db.call_many(("check.echo", "k", number) for number in range(500)) == list(range(500))
    assert await db.sql("ada", "orders").insert_many("t", ["body"], [["y"], ["z"]]) == 2
    watch, values = await db.watch("async"), db.live_call("check.read", "async")
    assert await values.__anext__() == "a" and list(await db.sql("watched", "notes").live("SELECT n FROM t").__anext__()) == [(21,)]
    await db.put("async", "c")
    async for changes in watch:
        assert changes[0].value == b"c" and await values.__anext__() == "c"
        break
    try:
        await db.put("async", "b", if_absent=True)
        raise AssertionError("a condition that does not hold is ignored")
    except cirrus.ConditionFailed:
        pass
    waiting = [asyncio.ensure_future(db.incr("cancelled")) for _ in range(100)]
    await asyncio.sleep(0)
    for task in waiting:
        task.cancel()
    ended = await asyncio.gather(*waiting, return_exceptions=True)
    assert all(isinstance(end, asyncio.CancelledError) for end in ended), ended
    watch = await db.watch_key("async")
    assert await db.delete("async") is True
    assert await watch.__anext__() == [(b"async", None, 0)]
    totals = []
    assert await db.delete_range("{scan}", progress=totals.append) == totals[-1] == 1100 and len(totals) > 1
    await db.put("orders/{leaver}", "1")
    assert b"leaver" in [user async for user in db.list_users()]
    assert await db.delete_user("leaver") == cirrus.DeletedUser(keys=1, databases=0, timers=0)
    return db


def main():
    db = cirrus.connect()
    for check in (
        check_keys,
        check_scans,
        check_calls,
        check_call_many_returns_each_outcome_in_order,
        check_insert_many_says_how_far_it_got,
        check_databases,
        check_request_ids,
        check_comparisons,
        check_streams,
        check_wrong_arguments,
        check_threads,
        check_forks,
    ):
        check(db)
        print(f"ok: {check.__name__}")
    client = asyncio.run(check_async())
    # A client outlives its first event loop.
    assert asyncio.run(client.get("threads")) == b"400"
    print("all checks passed")


main()
