-- Adds rows to busy databases. `targets` names them, as in "ada/first bob/first".

local function append(id, targets, run)
    for user, dbname in string.gmatch(targets, "(%S+)/(%S+)") do
        sql.exec({ user = user, dbname = dbname }, "INSERT INTO log VALUES (?, ?)", id, run)
    end
end

---@procedure write
---@reach cluster
---@param id integer
---@param targets string
function write(user, id, targets)
    append(id, targets, 1)
end

--- Another shard's key reads as missing until it is locked. So this call already holds a lock when it meets the databases.
---@procedure read_then_write
---@reach cluster
---@param id integer
---@param targets string
function read_then_write(user, id, targets)
    local owner = string.match(targets, "^[^/]+")
    if kv.get(owner) then
        append(id, targets, 1)
    end
end

--- Sets a timer that is due at once for each id.
---@procedure arm
---@param first_id integer
---@param last_id integer
---@param targets string
function arm(user, first_id, last_id, targets)
    for id = first_id, last_id do
        timer.set(id, now(), "contention.ring", { id = id, targets = targets })
    end
end

---@procedure ring
---@on timer
function ring(user, value)
    append(value.id, value.targets, 1)
end

---@procedure mail
---@param id integer
---@param targets string
function mail(user, id, targets)
    local owner = string.match(targets, "^[^/]+")
    send(owner, "contention.receive", { id = id, targets = targets })
end

---@procedure receive
---@on message
function receive(user, value)
    read_then_write(user, value.id, value.targets)
end

---@procedure on_tick
---@param id integer
---@param targets string
---@param tick integer
function on_tick(user, id, targets, tick)
    append(id, targets, tick)
end
