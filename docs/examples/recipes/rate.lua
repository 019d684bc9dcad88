-- rate.lua: a token bucket that holds `burst` tokens, and gains one every `interval_ms`

--- Takes a token and returns 0, or returns the milliseconds until there is one.
---@procedure take
---@key bucket
---@param burst integer
---@param interval_ms integer
function take(bucket, burst, interval_ms)
    if burst < 1 or interval_ms < 1 then
        error("INVALID_ARGUMENT", `burst and interval_ms must be at least 1, not {burst} and {interval_ms}`)
    end
    -- The key expires when the bucket is full again, so its time to live is all that is stored.
    local refill_ms = (kv.ttl(bucket) or 0) + interval_ms
    local wait_ms = refill_ms - burst * interval_ms
    if wait_ms > 0 then
        return wait_ms
    end
    kv.put(bucket, "", { ttl_ms = refill_ms })
    return 0
end
