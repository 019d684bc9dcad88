"""Generates requests that are deep, wide or both. In a template, `@` stands for what is put inside it."""

import json

# A node closes the connection if a body is larger than 4 MiB.
BODY_BYTES_MAX = 3_900_000
SQL_BYTES_MAX = 1_000_000
LUA_BYTES_MAX = 250_000

SQL_EXPRESSIONS = [
    "~@", "@+1", "@+x", "abs(@)", "@ COLLATE nocase", "@ AND x", "@ OR x=1", "(SELECT @)", "CASE WHEN 1 THEN @ END", "@ IN (1,2)",
    "@ BETWEEN 1 AND 2", "json_array(@)", "@||x", "coalesce(@,x)",
]
SQL_SELECTS = [
    "SELECT * FROM(@)", "@ UNION ALL SELECT 1", "@ UNION SELECT 1", "SELECT max(x) OVER() x FROM(@)", "SELECT x FROM(@) WHERE x>1",
    "SELECT x FROM t0 WHERE x IN(@)", "SELECT x FROM(@) GROUP BY x", "SELECT x FROM(@) JOIN t0 USING(x)",
]
# What a node must read past, to find out what kind of statement it has.
SQL_PADDINGS = [";", " ", "/**/", "--\n", "\ufeff", "pragma a;", "pragma(", "''", "a"]

LUA_OPERANDS = ["(@)", "f(@)", "a[@]", "({@})", "(`{ @ }`)", "(function() return @ end)", "(if @ then a else b)", "(not @)"]
LUA_LINKS = [".b", "[1]", "()", ":m()", "''", "+a", "+1", "..a", " and a", " or 1", "<a", "==a"]
LUA_STATEMENTS = ["c=a<b ", "c=a..'z' ", "c=-a ", "c=string.sub(a,2) ", "if b<a then f() end ", "c=a:upper() ", "loadstring(a) "]
LUA_RECURSIONS = [
    "@",
    "local t=setmetatable({},{__index=function(t) @ return t.x end}) return t.x",
    "local function f() xpcall(f,type) @ return c.x.y end f()",
    "local function f() @ string.gsub('a','a',f) end f()",
    "local function f() coroutine.resume(coroutine.create(f)) @ end f()",
]


def nested(template, depth, innermost):
    before, after = template.split("@")
    return before * depth + innermost + after * depth


def sql(random):
    """Returns requests for an empty database. Each is a list of statements."""
    expression = "x"
    for _ in range(2):
        expression = nested(random.choice(SQL_EXPRESSIONS), random.choice([0, 1, 20, 450]), expression)
    select = nested(random.choice(SQL_SELECTS), random.choice([0, 1, 20, 200]), "@")
    length = min(random.choice([3, 90, 450]), SQL_BYTES_MAX // (3 * len(expression) + len(select) + 200))
    queries = [select.replace("@", f"SELECT {expression} x FROM t{at}") for at in range(length)]

    setup = ["CREATE TABLE t0(x)", "INSERT INTO t0 VALUES (1), (2)"]
    link = random.choice(["table expression", "view", "generated column", "trigger"])
    if link == "table expression":
        tables = ",".join(f"t{at + 1} AS ({query})" for at, query in enumerate(queries))
        return [setup, [f"WITH {tables} SELECT x FROM t{length}"]]
    if link == "view":
        views = [f"CREATE VIEW t{at + 1} AS {query}" for at, query in enumerate(queries)]
        return [setup + views, [f"SELECT x FROM t{length}"], ["ALTER TABLE t0 RENAME TO renamed"]]
    if link == "generated column":
        columns = "".join(f",c{at + 1} AS ({expression.replace('x', f'c{at}')})" for at in range(length))
        return [[f"CREATE TABLE g(c0{columns})"], ["INSERT INTO g VALUES (1)"], [f"SELECT c{length} FROM g"]]
    for at, query in enumerate(queries):
        setup.append(f"CREATE TABLE t{at + 1}(x)")
        setup.append(f"CREATE TRIGGER r{at} AFTER INSERT ON t{at} BEGIN INSERT INTO t{at + 1} {query}; END")
    return [setup, ["INSERT INTO t0 VALUES (3)"]]


def parsing(random):
    """Returns HTTP requests whose work lies in reading them. Each is a path and a value for its JSON body."""
    padding = random.choice(SQL_PADDINGS)
    padded = padding * (random.choice([4000, 400_000]) // len(padding.encode())) + " SELECT 1"
    copies = BODY_BYTES_MAX // len(json.dumps(padded))
    stored = {"type": "store_sql", "sql_id": 1, "sql": padded}
    uses = [{"type": random.choice(["sequence", "describe"]), "sql_id": 1}] * 30

    width = random.choice([1000, 32_000])
    names = [f"?{number:020}" for number in range(1, width + 1)]
    with_names = {"sql": f"SELECT 1 WHERE 0 AND 1 IN ({','.join(names)})", "parameters": dict.fromkeys(names, 1)}

    requests = [
        ("/v1/sql/mallory/padded/execute", [{"sql": padded}] * copies),
        ("/v1/libsql/mallory/padded/v3/pipeline", {"requests": [stored, *uses]}),
        ("/v1/libsql/mallory/padded/v3/pipeline", {"requests": [{"type": "get_autocommit"}] * (3 * width)}),
        ("/v1/sql/mallory/padded/execute", [with_names]),
        ("/v1/call/missing.procedure?key=mallory", [{f"k{number}": 1 for number in range(7 * width)}]),
    ]
    return random.sample(requests, 2)


def lua(random):
    """Returns Redis commands with a script."""
    if random.random() < 0.3:
        statements = random.choice(LUA_STATEMENTS) * random.choice([3, 10_000])
        source = f"local a=('1'):rep({random.choice([200_000, 10_000_000])}) local b,c=a..'y' "
        return [["EVAL", source + random.choice(LUA_RECURSIONS).replace("@", statements), 0]]

    layer = random.choice(LUA_OPERANDS) + random.choice(LUA_LINKS) * random.choice([0, 30, 800])
    depth = min(random.choice([1, 12, 150]), LUA_BYTES_MAX // len(layer))
    statement = random.choice(["c=@ ", "if @ then c=1 end "]).replace("@", nested(layer, depth, "a"))
    source = "local a,b,c=... " + statement * max(1, LUA_BYTES_MAX // len(statement))
    return [random.choice([["EVAL", source, 0], ["EVAL", "return assert(loadstring(ARGV[1]))()", 0, source]])]


def redis(random):
    """Returns Redis commands that store data of some shape, and then work hard on it."""
    size = random.choice([1, 300, 5000, 400_000])
    commands = [["FLUSHDB"], ["SET", "text", "a" * size], ["RPUSH", "names", *["stream", "hash", "text"] * 300]]
    for batch in range(random.choice([3, 12])):
        members = [f"{'a' * size}{batch}-{number}" for number in range(min(1000, 400_000 // size))]
        pairs = [word for member in members for word in (1, member)]
        commands += [["RPUSH", "list", *members], ["SADD", "set", *members], ["ZADD", "zset", *pairs]]
        commands += [["HSET", "hash", *reversed(pairs)], ["XADD", "stream", "*", *pairs], ["XGROUP", "CREATE", "stream", members[0], 0]]

    width = random.choice([10, 1000, 50_000])
    heavy = [
        ["SORT", "names", "BY", "no", *["GET", random.choice(["*", "*->f"])] * width],
        ["SORT", random.choice(["list", "set", "zset"]), "ALPHA", "LIMIT", 0, 1],
        ["SUNIONSTORE", "copy", *["set"] * width],
        ["SINTERCARD", width, *["set"] * width],
        ["ZUNION", width, *["zset"] * width],
        ["HRANDFIELD", "hash", -10 * width, "WITHVALUES"],
        ["SSCAN", "set", 0, "COUNT", 10_000, "MATCH", "*" + "a" * 150 + "b"],
        ["LCS", "text", "text", "LEN"],
        ["BITOP", "XOR", "copy", *["text"] * min(width, 150)],
        ["EXISTS", *["stream", "zset"] * width],
        ["XREAD", "STREAMS", *["stream"] * width, *[0] * width],
        ["XINFO", "STREAM", "stream", "FULL", "COUNT", 0],
        # More than 2^18 arguments would be a protocol error, which closes the connection.
        ["LPUSH", "list", *["x"] * (5 * width)],
        ["ZREMRANGEBYRANK", "zset", 1, -2],
    ]
    commands += random.sample(heavy, 4)
    return commands + [["MULTI"], *random.sample(heavy, 2), ["EXEC"]]
