-- The simulator lets each procedure whose name begins with `crash` count as crashed.

---@procedure crash_in_call
function crash_in_call(user)
    kv.incr(user)
end

---@procedure arm
function arm(user)
    timer.set("poison", now(), "poison.crash_in_timer", { id = 1 })
end

---@procedure crash_in_timer
---@on timer
function crash_in_timer(user, value)
    kv.incr(user)
end

---@procedure crash_in_tick
---@param tick integer
function crash_in_tick(user, tick)
    kv.incr(user)
end
