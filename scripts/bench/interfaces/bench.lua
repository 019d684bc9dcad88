-- The procedures of scripts/bench/features.

---@procedure echo
function echo(_key: string, numbers: { number }): { number }
    return numbers
end

---@procedure set_timers
function set_timers(_user: string, count: string): boolean
    for number = 1, tonumber(count) or 0 do
        timer.set(`timer-{number}`, now(), "bench.on_timer", number)
    end
    return true
end

---@procedure on_timer
---@on timer
function on_timer(user: string, number: number)
    kv.put("done/{" .. user .. "}/" .. number, "")
end

---@procedure send_messages
function send_messages(_user: string, count: string): boolean
    for number = 1, tonumber(count) or 0 do
        send(`receiver-{number}`, "bench.on_message", number)
    end
    return true
end

---@procedure on_message
---@on message
function on_message(receiver: string, _number: number, sender: string)
    kv.put("done/{" .. receiver .. "}/" .. sender, "")
end
