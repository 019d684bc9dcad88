-- Fails if the time is earlier than that of the user's last stamp, and leaves a new one.
---@procedure stamp
function stamp(user)
    local key = "{" .. user .. "}stamp"
    local last = tonumber(kv.get(key) or 0)
    assert(now() >= last, `the time is {now()}, but {user} has the stamp {last}`)
    kv.put(key, now())
    return now()
end

-- Stamps a chain of users, each of whom names the next.
---@procedure follow
function follow(home, link)
    while link do
        stamp(link)
        link = kv.get(link)
    end
    return stamp(home)
end

-- Uses keys that are made from the time, and finds a busy user only once it has them.
---@procedure count
function count(home, slots)
    for copy = 1, 3 do
        kv.incr(`count/{now()}/{copy}`)
    end
    local busy_user = kv.get(`slot/{now() % tonumber(slots)}`)
    if busy_user then
        stamp(busy_user)
    end
    return stamp(home)
end

---@procedure fill_slots
function fill_slots(_, slots, busy_user)
    for slot = 0, tonumber(slots) - 1 do
        kv.put(`slot/{slot}`, busy_user)
    end
    return slots
end

---@procedure move_pointer
function move_pointer(home)
    kv.put("{" .. home .. "}pointer", uuid())
    return stamp(home)
end

-- Uses keys that another call keeps changing, in this call's own shard.
---@procedure chase
function chase(home)
    local pointer = kv.get("{" .. home .. "}pointer")
    for copy = 1, 8 do
        kv.incr(`{pointer}/{copy}`)
    end
    return stamp(home)
end

---@procedure time
function time()
    return now()
end

---@procedure put_expiring
function put_expiring(_, key, ttl_ms)
    return kv.put(key, "value", { ttl_ms = tonumber(ttl_ms) })
end

---@procedure time_left
function time_left(_, key)
    return kv.ttl(key) or 0
end

-- Takes processor time in each of its runs.
---@procedure work
function work(_, other, milliseconds)
    local began = os.clock()
    while os.clock() - began < tonumber(milliseconds) / 1000 do
    end
    return kv.incr(other)
end

-- All ways to read the request's time, and some that do not read it.
local READERS = {
    now = function() return now() end,
    os_time = function() return os.time() end,
    os_date = function() return os.date("!%X") end,
    redis = function() return redis.call("TIME")[1] end,
    sql = function(home) return sql.query({ user = home, dbname = "d" }, "SELECT unixepoch() AS time")[1].time end,
    constant = function() return os.date("!%X", 0) end,
    constant_sql = function(home) return sql.query({ user = home, dbname = "d" }, "SELECT 1 AS time")[1].time end,
}

---@procedure create_database
function create_database(home)
    sql.exec({ user = home, dbname = "d" }, "CREATE TABLE t (n)")
    return "done"
end

---@procedure write_beside_time
function write_beside_time(home, other, reader)
    kv.put("{" .. other .. "}note", READERS[reader](home))
    return "done"
end

---@procedure read_beside_time
function read_beside_time(home, other, reader)
    kv.get("{" .. other .. "}stamp")
    return READERS[reader](home)
end

---@procedure post
function post(_, receiver)
    send(receiver, "app.receive", "mail")
    return "sent"
end

---@procedure receive
---@on message
function receive(receiver, name)
    kv.put("{" .. receiver .. "}" .. name, stamp(receiver))
end
