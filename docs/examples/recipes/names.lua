-- names.lua: each name is a key, whose value is its owner

--- Gives the name to the owner: for good, or as a reservation that expires after `ttl_ms`.
---@procedure claim
---@key name
---@param owner string
---@param ttl_ms integer?
function claim(name, owner, ttl_ms)
    local current = kv.get(name)
    if current and current ~= owner then
        error("ALREADY_EXISTS", name .. " is taken", "NAME_TAKEN")
    end
    -- A reservation that arrives late must not make a permanent name expire.
    if kv.ttl(name) ~= -1 then
        kv.put(name, owner, { ttl_ms = ttl_ms })
    end
    return true
end

---@procedure release
---@key name
---@param owner string
function release(name, owner)
    if kv.get(name) ~= owner then
        error("FAILED_PRECONDITION", owner .. " does not own " .. name, "NOT_OWNER")
    end
    return kv.delete(name)
end

--- If the new name is taken, the call fails, and so the owner keeps the old one.
---@procedure rename
---@key old
---@key new
---@param owner string
function rename(old, new, owner)
    release(old, owner)
    return claim(new, owner)
end
