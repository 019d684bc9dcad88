-- Counters: each key has a number that is stored as decimal text.
--
--   cirrus proc upload docs/examples/counters.lua
--   cirrus call counters.incr --key hits 5

-- Adds to the key's number, and returns the sum. The default amount is 1. Numbers are exact in signed 64 bits.
function incr(key, amount)
    return kv.incr(key, amount or 1)
end

-- Returns the key's number, or 0 if it has none.
function read(key)
    return kv.get(key) or 0
end

-- Sets the key's number to 0, and returns the old number.
function reset(key)
    local was = kv.get(key) or 0
    kv.put(key, 0)
    return was
end
