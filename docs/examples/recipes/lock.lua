-- lock.lua: a lock that expires, with a fencing token

--- Returns {owner, token}, or nil if the lock is free.
---@procedure holder
---@key lock
---@read_only
function holder(lock)
    local stored = kv.get(lock)
    return stored and json.decode(stored)
end

--- Takes the lock, or renews it for its owner, and returns the token.
---@procedure acquire
---@key lock
---@param owner string
---@param ttl_ms integer
function acquire(lock, owner, ttl_ms)
    if ttl_ms < 1 then
        error("INVALID_ARGUMENT", "ttl_ms must be at least 1, not " .. ttl_ms)
    end
    local held = holder(lock)
    if not held then
        -- A key's version only rises, even after the key has expired or was deleted.
        kv.put(lock, "")
        held = { owner = owner, token = kv.version(lock) }
    elseif held.owner ~= owner then
        error("ABORTED", held.owner .. " holds the lock", "LOCKED")
    end
    kv.put(lock, json.encode(held), { ttl_ms = ttl_ms })
    return held.token
end

local function check(lock, token)
    local held = holder(lock)
    if not held or held.token ~= token then
        error("FAILED_PRECONDITION", "this token does not hold the lock", "LOCK_LOST")
    end
end

--- Writes a key, but only while the token holds the lock.
---@procedure put
---@key lock
---@key key
---@param token integer
---@param value string
function put(lock, key, token, value)
    check(lock, token)
    return kv.put(key, value)
end

---@procedure release
---@key lock
---@param token integer
function release(lock, token)
    check(lock, token)
    return kv.delete(lock)
end
