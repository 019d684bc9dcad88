-- The library LIBRARY: each key has a counter.
--
-- Comments with three dashes declare procedures. Only these can be called, and their arguments are checked first.

--- Adds to the counter, and returns the new value.
---@procedure add
---@key counter
---@param amount integer
---@return integer
function add(counter, amount)
    if amount < 1 then
        error("INVALID_ARGUMENT", "the amount must be at least 1, not " .. amount, "AMOUNT_TOO_SMALL")
    end
    return kv.incr(counter, amount)
end

--- Returns the counter, or 0 if nothing was counted.
---@procedure read
---@key counter
---@return integer
---@read_only
function read(counter)
    return tonumber(kv.get(counter)) or 0
end
