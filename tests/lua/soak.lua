-- The procedures of scripts/ci/soak.

--- Moves one unit between two users, who are usually in different shards.
---@procedure transfer
function transfer(from, to)
    kv.incr(from, -1)
    return kv.incr(to, 1)
end

--- Fails unless the pool has exactly what the users have given to it.
---@procedure audit
---@read_only
---@reach cluster
function audit(pool, users)
    local total = tonumber(kv.get(pool) or 0)
    for number = 0, users - 1 do
        total += tonumber(kv.get("user-" .. number) or 0)
    end
    assert(total == 0, "the balances add up to " .. total)
    return total
end
