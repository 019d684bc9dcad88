-- Timers and messages that count themselves. Once all have run, `{USER}.set` equals `{USER}.ended`, `{A}.sent.B` equals `{B}.got.A`,
-- and no `{USER}.wrong` exists.

local function of(user, name)
    return "{" .. user .. "}." .. name
end

--- Sets the timers `first` to `last`, in place of any with these names.
---@procedure arm
---@param first integer
---@param last integer
---@param at_ms integer
function arm(user, first, last, at_ms)
    for name = first, last do
        if timer.cancel(name) then
            kv.incr(of(user, "ended"))
        end
        local number = kv.incr(of(user, "set"))
        kv.put(of(user, "timer." .. name), number)
        timer.set(name, at_ms, "post.ring", { number = number, at_ms = at_ms })
    end
    return true
end

---@procedure ring
---@on timer
function ring(user, value, name)
    if now() < value.at_ms or tonumber(kv.get(of(user, "timer." .. name))) ~= value.number then
        kv.put(of(user, "wrong"), "timer " .. name .. " ran early, twice, or after it was replaced")
    end
    kv.delete(of(user, "timer." .. name))
    kv.incr(of(user, "ended"))
end

--- Sends numbered messages. Each is passed back and forth `hops` more times.
---@procedure mail
---@param to string
---@param count integer
---@param hops integer
function mail(user, to, count, hops)
    for _ = 1, count do
        send(to, "post.receive", { number = kv.incr(of(user, "sent." .. to)), hops = hops })
    end
    return true
end

---@procedure receive
---@on message
function receive(user, value, sender)
    if kv.get(of(user, "closed")) then
        error("FAILED_PRECONDITION", "closed")
    end
    local expected = kv.incr(of(user, "got." .. sender))
    if value.number ~= expected then
        kv.put(of(user, "wrong"), `message {value.number} from {sender} came in place of {expected}`)
    end
    if value.hops > 0 then
        -- A timer of the receiver, who may be in another shard.
        arm(user, value.number % 3, value.number % 3, now() + 20)
        mail(user, sender, 1, value.hops - 1)
    end
end

--- Sends messages that an operator is going to drop. If `blocked`, the first one always fails, and the others wait behind it. The user
--- must not be one of those above.
---@procedure doom
---@param count integer
---@param blocked integer
function doom(user, count, blocked)
    for number = 1, count do
        send(user, "post.doomed", { fails = blocked == 1 and number == 1 })
    end
    return true
end

---@procedure doomed
---@on message
function doomed(user, value)
    if value.fails then
        error("FAILED_PRECONDITION", "blocked")
    end
    kv.incr(of(user, "delivered"))
end
