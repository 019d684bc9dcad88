-- What the generated procedures share. Each notes what it sees, and returns its notes.

local USERS = 12
local notes = {}

local function note(value)
    table.insert(notes, if type(value) == "table" then json.encode(value) else tostring(value))
end

local function user(number)
    return "u" .. number % USERS
end

local function key(owner, name)
    return "{" .. owner .. "}" .. name
end

local function stored_number(name)
    return tonumber(kv.get(name)) or 0
end

local function execute(owner, statement, ...)
    return sql.exec({ user = owner, dbname = "d" }, statement, ...)
end

local function query(owner, statement)
    return sql.query({ user = owner, dbname = "d" }, statement)
end

local function evaluate(owner, expression)
    return query(owner, "SELECT " .. expression .. " AS value")[1].value
end

local function sql_now(owner)
    return evaluate(owner, "CAST(round(unixepoch('now', 'subsec') * 1000) AS INTEGER)")
end

local function redis_now()
    local time = redis.call("TIME")
    return tonumber(time[1]) * 1000 + tonumber(time[2]) // 1000
end

-- The two clusters run at different times. So this stores the time, but only notes that it has not gone backwards.
local function stamp(owner)
    note(now() >= stored_number(key(owner, "~stamp")))
    kv.put(key(owner, "~stamp"), now())
end

-- Creates a user whose name is made from the time. Such users are sorted by chance, and so alike in both clusters.
local function timed(time, value)
    note(kv.put("timed/" .. uuid() .. "/" .. time, value, { if_absent = true }))
end

---@procedure set_up
function set_up(owner)
    execute(owner, {
        "CREATE TABLE t (token DEFAULT (hex(randomblob(4))), n)",
        "INSERT INTO t (n) VALUES (1), (2), (3)",
        -- After the largest rowid, SQLite chooses the next ones at random.
        "CREATE TABLE crowded (n)",
        "INSERT INTO crowded (rowid, n) VALUES (9223372036854775807, 0)",
    })
    for number = 1, 20 do
        redis.call("SADD", key(owner, "set"), number)
        redis.call("ZADD", key(owner, "zset"), number, number)
        redis.call("HSET", key(owner, "hash"), number, number)
    end
    return "done"
end

-- Returns all data of a user, except for its times.
---@procedure dump
function dump(owner)
    note((kv.scan(key(owner, ""), { stop = key(owner, "~") })))
    note(redis.call("SMEMBERS", key(owner, "set")))
    note(redis.call("ZRANGE", key(owner, "zset"), 0, -1, "WITHSCORES"))
    note(redis.call("HGETALL", key(owner, "hash")))
    note(redis.call("LRANGE", key(owner, "list"), 0, -1))
    note(query(owner, "SELECT token, n FROM t"))
    note(query(owner, "SELECT CAST(rowid AS TEXT) AS id, n FROM crowded"))
    return table.concat(notes, " ")
end

-- Returns the users that the procedures have created.
---@procedure dump_created
function dump_created()
    note((kv.scan("made/")))
    for _, pair in (kv.scan("timed/")) do
        note(string.match(pair.key, "^timed/[^/]+") .. "=" .. pair.value)
    end
    return table.concat(notes, " ")
end

---@procedure post
function post(sender, handler, receiver, receipt)
    send(receiver, handler, receipt)
    return "sent"
end

---@procedure arm
function arm(_, handler, _receiver, receipt)
    timer.set("alarm", now(), handler, receipt)
    return "set"
end

local function answer(body, home)
    body(home)
    return table.concat(notes, " ")
end

-- A handler has nobody to answer, and would be tried again if it failed. So it stores its notes and its error.
local function handle(body, home, receipt)
    note(select(2, pcall(body, home)) or "done")
    kv.put(receipt, table.concat(notes, " "))
end
