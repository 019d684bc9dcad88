-- The lamp exists exactly while the counter is odd. So after two flips, the lamp's shard looks as if nothing had happened.
---@procedure flip
function flip(_home, counter, lamp)
    if kv.incr(counter) % 2 == 1 then
        kv.put(lamp, "on")
    else
        kv.delete(lamp)
    end
    return "flipped"
end

---@procedure look
---@read_only
function look(_home, counter, lamp)
    return `{kv.get(counter)} {kv.get(lamp) or "off"}`
end

---@procedure scan
---@read_only
function scan(_home, counter, lamp)
    local lamps = kv.scan(lamp)
    return `{kv.get(counter)} {if #lamps > 0 then "on" else "off"}`
end

---@procedure fill
function fill(user)
    sql.exec({ user = user, dbname = "desk" }, {
        "CREATE TABLE t (id INTEGER PRIMARY KEY, body)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 700) INSERT INTO t SELECT i, hex(randomblob(300)) FROM n",
    })
    return "filled"
end

---@procedure newest
---@read_only
function newest(_home, user)
    return #sql.query({ user = user, dbname = "desk" }, "SELECT * FROM t ORDER BY id DESC LIMIT 50")
end
