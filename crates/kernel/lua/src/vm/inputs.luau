-- Runs once in each new virtual machine. It makes Luau's own functions take their random numbers and their time from the running
-- request, so that each run of a request gets the same ones. `inputs.rs` has the other side.

local globals, block, fill, cursor, now, fixed_now = ...

local select, type, floor, read_double = select, type, math.floor, buffer.readf64
local read_word, write_word = buffer.readu32, buffer.writeu32
local error, modf, abs, min = error, math.modf, math.abs, math.min
local tonumber, new_buffer, write_double = tonumber, buffer.create, buffer.writef64
local random, randomseed = math.random, math.randomseed
local time, date, clock = os.time, os.date, os.clock

local DOUBLE_BYTES = 8
local BLOCK_BYTES = buffer.len(block)
-- Luau's own function takes all whole numbers up to this size as they are.
local BOUND_MAX = 2 ^ 31 - 1
-- A double holds all whole numbers up to this size.
local EXACT_MAX = 2 ^ 53
-- Its product with a word is still exact.
local FOLDING_PRIME = 1000003

-- The positions of the two words in `cursor`, which `inputs.rs` sets to 0 for each request. The first counts the bytes at the start of
-- `block` that are still unused. The second is 1 once the code has chosen a seed, and gets the sequence of Luau's own generator.
local UNUSED_BYTES, HAS_OWN_SEED = 0, 4

-- Returns a number that is at least 0, and less than 1.
local function next_fraction()
    local unused_bytes = read_word(cursor, UNUSED_BYTES)
    if unused_bytes == 0 then
        fill(block)
        unused_bytes = BLOCK_BYTES
    end
    unused_bytes -= DOUBLE_BYTES
    write_word(cursor, UNUSED_BYTES, unused_bytes)
    return read_double(block, unused_bytes)
end

local function is_plain(bound)
    return type(bound) == "number" and bound == floor(bound) and -BOUND_MAX <= bound and bound <= BOUND_MAX
end

-- Converts a string or a fraction as Luau's own function does, but keeps a number beyond 32 bits. Returns nil for what is no number.
local function whole(bound)
    local number = if type(bound) == "string" then tonumber(bound) else bound
    return if type(number) == "number" then (modf(number)) else nil
end

-- Whether Luau's own function draws correctly between these whole numbers.
local function is_narrow(low, high)
    return -BOUND_MAX - 1 <= low and high <= BOUND_MAX and high - low < 2 ^ 32 - 1
end

function globals.math.random(...)
    local has_own_seed = read_word(cursor, HAS_OWN_SEED) ~= 0
    local count = select("#", ...)
    if count == 0 then
        return if has_own_seed then random() else next_fraction()
    end

    local low, high = ...
    if count == 1 then
        low, high = 1, low
    end
    if count > 2 or not is_plain(low) or not is_plain(high) or low > high then
        low, high = whole(low), whole(high)
        if count > 2 or low == nil or high == nil then
            -- Luau's own function raises the error.
            return random(...)
        elseif low > high then
            error(`invalid argument #{count} to 'random' (interval is empty)`, 2)
        elseif not (abs(low) <= EXACT_MAX and abs(high) <= EXACT_MAX and high - low <= EXACT_MAX) then
            error(`random: the bounds and their distance must be at most 2^53, got {low} and {high}; for a large id, use uuid()`, 2)
        end
    end

    if not has_own_seed then
        return low + floor(next_fraction() * (high - low + 1))
    elseif is_narrow(low, high) then
        return random(low, high)
    end
    -- Luau's own fraction may be rounded up to 1.
    return min(high, low + floor(random() * (high - low + 1)))
end

-- Luau's own function takes all larger seeds for the same one. So the 64 bits of such a number, for example of a time in milliseconds, are
-- folded into 32.
local function folded(seed)
    local number = tonumber(seed)
    if number == nil or (-BOUND_MAX - 1 <= number and number <= BOUND_MAX) then
        return seed
    end
    local bits = new_buffer(DOUBLE_BYTES)
    write_double(bits, 0, number)
    return (read_word(bits, 0) + read_word(bits, 4) * FOLDING_PRIME) % 2 ^ 32 - 2 ^ 31
end

function globals.math.randomseed(seed)
    randomseed(folded(seed))
    write_word(cursor, HAS_OWN_SEED, 1)
end

function globals.os.time(moment)
    return if moment == nil then now() else time(moment)
end

function globals.os.date(format, seconds)
    return date(format, if seconds == nil then now() else seconds)
end

function globals.os.clock()
    return fixed_now() or clock()
end
