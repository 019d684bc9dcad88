-- LightCloud's lists and counters on Cirrus. `cirrus proc upload --shipped lightcloud` uploads this library. (LightCloud is an
-- older key-value store, built on Tokyo Tyrant.)
--
-- Values, lists and counters with the same name are independent, as in LightCloud. Each kind has its own keys, which are in the
-- same shard as the call's key.
--
--   KEY                          get, set, delete, incr
--   lc.list.{KEY}                lists
--   lc.counter.{KEY}             counters
--   lc.day.{KEY}.2026-11-25      a daily counter's value for one day
--
-- If the key already has a hash tag (a part in braces, which determines the shard), a colon follows the prefix, and no braces are
-- added: the list of `{ada}.todo` is in `lc.list:{ada}.todo`.
--
-- A list is stored as one value: the byte 1, followed by the elements. Each element is preceded by its length in four bytes, so
-- that it can contain any bytes. Each call reads the whole list, and writes it back after a change. Lists are short, so this is
-- cheap. With a key for each element, a call would also need a scan, and a delete for each trimmed element.
-- `cirrus import --lightcloud` writes lists and counters in the same form.
--
-- The functions of this library return what LightCloud returns, for example ["a", "b"], None or 0. If they fail, they raise an
-- error. A failure never looks like a key without a value.
--
-- scripts/ci/reference copies the declarations and the examples into docs/reference/lua.md, and runs the examples.

local LIST_LIMIT = 200
local LIST_MAX = 10000
local DAYS_MAX = 366
local DAY_SECONDS = 86400
local FORMAT = "\1"

local lightcloud = {}

-- Returns the key that stores this kind of data for the call's key. Both have the same hash tag, so they are in the same shard.
local function place(kind, key)
    local open = string.find(key, "{", 1, true)
    local close = open and string.find(key, "}", open + 1, true)
    if close and close > open + 1 then
        return "lc." .. kind .. ":" .. key
    end
    if string.find(key, "}", 1, true) then
        error("INVALID_ARGUMENT", "a key with } needs a hash tag before it, as in {ada}.x}", "KEY_UNSUITABLE")
    end
    return "lc." .. kind .. ".{" .. key .. "}"
end

-- Returns a whole 64-bit number as text, so that no digits are lost.
local function whole(name, value, default)
    if value == nil then
        return default
    end
    local text = if type(value) == "number" and value % 1 == 0 and math.abs(value) <= 2 ^ 53
        then string.format("%d", value)
        else tostring(value)
    if not string.match(text, "^-?%d+$") then
        error("INVALID_ARGUMENT", name .. " must be a whole number, got " .. string.sub(text, 1, 40))
    end
    return text
end

-- Returns a counter's value: a number, or a Luau integer if a number would lose digits.
local function counted(at)
    local text = kv.get(at)
    if text == nil then
        return 0
    end
    local number = if string.match(text, "^-?%d+$") then tonumber(text) else nil
    if number == nil then
        error("FAILED_PRECONDITION", at .. " does not hold a counter", "NOT_A_COUNTER")
    end
    return if math.abs(number) < 2 ^ 53 then number else integer.fromstring(text)
end

-- Adds to a counter, and returns the sum in the same form as `counted`.
local function add(at, delta)
    local sum = kv.incr(at, delta)
    return if type(sum) == "string" then integer.fromstring(sum) else sum
end

-- Example: lightcloud.set("color", "blue")
-- Example: lightcloud.get("color") --> "blue"
--- Returns the key's value, or nil if the key does not exist.
---@procedure get
---@read_only
---@key key
---@return bytes?
function lightcloud.get(key)
    return kv.get(key)
end

-- Example: lightcloud.set("color", "blue") --> true
--- Stores a value.
---@procedure set
---@key key
---@param value any a string or a number
---@return boolean true
function lightcloud.set(key, value)
    return kv.put(key, value)
end

-- Example: lightcloud.delete("color") --> 0
--- Removes the value. Lists and counters with the same name are not affected.
---@procedure delete
---@key key
---@return integer 1, or 0 if there was no value
function lightcloud.delete(key)
    return if kv.delete(key) then 1 else 0
end

-- Example: lightcloud.incr("visits", 3) --> 3
--- Adds to the key's value, with exact 64-bit numbers.
---@procedure incr
---@key key
---@param delta integer? 1 by default
---@return integer the sum
function lightcloud.incr(key, delta)
    return add(key, whole("delta", delta, "1"))
end

-- Lists.

-- Returns the elements in an argument, which may be a list or a single element.
local function elements(values)
    if values == nil then
        error("INVALID_ARGUMENT", "values is missing")
    end
    if type(values) ~= "table" then
        values = { values }
    elseif #values == 0 and next(values) ~= nil then
        error("INVALID_ARGUMENT", "values must be a list, got a map")
    end
    if #values > LIST_MAX then
        error("INVALID_ARGUMENT", "values has " .. #values .. " elements, above the limit of " .. LIST_MAX, "LIST_TOO_LONG")
    end
    local texts = {}
    for index, value in ipairs(values) do
        if type(value) == "number" and value % 1 == 0 and math.abs(value) <= 2 ^ 53 then
            value = string.format("%d", value)
        elseif type(value) == "number" or type(value) == "integer" then
            value = tostring(value)
        elseif type(value) ~= "string" then
            error("INVALID_ARGUMENT", "values[" .. index .. "] must be a string or a number, got " .. type(value))
        end
        table.insert(texts, value)
    end
    return texts
end

-- Returns a list's elements, the oldest first, or nil if the list does not exist.
local function load(at)
    local stored = kv.get(at)
    if stored == nil then
        return nil
    end
    if string.sub(stored, 1, 1) ~= FORMAT then
        error("FAILED_PRECONDITION", at .. " does not hold a list", "NOT_A_LIST")
    end
    local list, from = {}, 2
    while from <= #stored do
        local value
        value, from = string.unpack(">s4", stored, from)
        table.insert(list, value)
    end
    return list
end

local function store(at, list)
    local parts = { FORMAT }
    for _, value in list do
        table.insert(parts, string.pack(">s4", value))
    end
    kv.put(at, table.concat(parts))
    return #list
end

local function set_of(list)
    local set = {}
    for _, value in list do
        set[value] = true
    end
    return set
end

-- Appends the elements that the list does not have yet.
local function append_new(list, values)
    local known = set_of(list)
    for _, value in values do
        if not known[value] then
            known[value] = true
            table.insert(list, value)
        end
    end
    return list
end

-- Example: lightcloud.list_init("fruit") --> true
--- Removes all elements of the list. Creates the list if it does not exist.
---@procedure list_init
---@key key
---@return boolean true
function lightcloud.list_init(key)
    store(place("list", key), {})
    return true
end

-- Example: lightcloud.list_set("fruit", { "apple", "pear" })
-- Example: lightcloud.list_get("fruit") --> { "apple", "pear" }
--- Returns the list's elements as strings, the oldest first. A list that does not exist has no elements.
---@procedure list_get
---@read_only
---@key key
---@return list
function lightcloud.list_get(key)
    return json.array(load(place("list", key)) or {})
end

-- Example: lightcloud.list_add("fruit", { "apple", "pear", "apple" }) --> 2
--- Appends elements that the list does not have yet. If the list exceeds the limit, the oldest elements are removed.
---@procedure list_add
---@key key
---@param values any a list of strings and numbers, or a single string or number
---@param limit integer? 200 by default, at most 10000
---@return integer the new number of elements
function lightcloud.list_add(key, values, limit)
    local most = tonumber(whole("limit", limit, tostring(LIST_LIMIT)))
    if most < 1 or most > LIST_MAX then
        error("INVALID_ARGUMENT", "limit is " .. most .. ", outside 1 to " .. LIST_MAX)
    end
    local at = place("list", key)
    local list = append_new(load(at) or {}, elements(values))
    if #list > most then
        list = table.move(list, #list - most + 1, #list, 1, {})
    end
    return store(at, list)
end

-- Example: lightcloud.list_set("fruit", { "apple", "pear" }) --> 2
--- Replaces the list with these elements, without duplicates.
---@procedure list_set
---@key key
---@param values any a list of strings and numbers, or a single string or number
---@return integer the new number of elements
function lightcloud.list_set(key, values)
    return store(place("list", key), append_new({}, elements(values)))
end

-- Example: lightcloud.list_set("fruit", { "apple", "pear" })
-- Example: lightcloud.list_remove("fruit", "pear") --> 1
--- Removes these elements from the list. Ignores elements that the list does not have.
---@procedure list_remove
---@key key
---@param values any a list of strings and numbers, or a single string or number
---@return integer the number of removed elements
function lightcloud.list_remove(key, values)
    local at = place("list", key)
    local list = load(at)
    if list == nil then
        return 0
    end
    local unwanted, kept = set_of(elements(values)), {}
    for _, value in list do
        if not unwanted[value] then
            table.insert(kept, value)
        end
    end
    if #kept < #list then
        store(at, kept)
    end
    return #list - #kept
end

-- Example: lightcloud.list_init("fruit")
-- Example: lightcloud.list_varnish("fruit") --> 1
--- Removes the list. The function has the same name as in LightCloud.
---@procedure list_varnish
---@key key
---@return integer 1, or 0 if there was no list
function lightcloud.list_varnish(key)
    return if kv.delete(place("list", key)) then 1 else 0
end

-- Counters.

-- Example: lightcloud.counter_incr("visits") --> 1
--- Adds to the key's counter.
---@procedure counter_incr
---@key key
---@param delta integer? 1 by default
---@return integer the sum
function lightcloud.counter_incr(key, delta)
    return add(place("counter", key), whole("delta", delta, "1"))
end

-- Example: lightcloud.counter_incr("visits", 3)
-- Example: lightcloud.counter_get("visits") --> 3
--- Returns the key's counter, or 0 if nothing was counted.
---@procedure counter_get
---@read_only
---@key key
---@return integer
function lightcloud.counter_get(key)
    return counted(place("counter", key))
end

-- Example: lightcloud.counter_incr("visits")
-- Example: lightcloud.counter_reset("visits") --> 1
--- Sets the key's counter to 0.
---@procedure counter_reset
---@key key
---@return integer 1, or 0 if nothing was counted
function lightcloud.counter_reset(key)
    return if kv.delete(place("counter", key)) then 1 else 0
end

-- Daily counters. A day is given as text, for example 2026-11-25, and begins at midnight UTC.

local function day_of(seconds)
    return os.date("!%Y-%m-%d", seconds)
end

-- Returns noon on a day, in seconds since 1970.
local function noon(name, day)
    if day == nil then
        day = day_of(now() // 1000)
    end
    local year, month, date = string.match(tostring(day), "^(%d%d%d%d)%-(%d%d)%-(%d%d)$")
    year, month, date = tonumber(year), tonumber(month), tonumber(date)
    local seconds = if year and year >= 1970 then os.time({ year = year, month = month, day = date, hour = 12 }) else nil
    -- If a day does not exist, such as 2026-02-30, `os.time` returns the time of another day.
    if not seconds or day_of(seconds) ~= day then
        error("INVALID_ARGUMENT", name .. " must be a day since 1970, as in 2026-11-25, got " .. string.sub(tostring(day), 1, 40))
    end
    return seconds
end

-- Returns the days in a range, including the first and the last. Without arguments, returns only today.
local function days(from_day, to_day)
    local last = noon("to_day", to_day)
    local first = if from_day == nil then last else noon("from_day", from_day)
    local count = (last - first) // DAY_SECONDS + 1
    if count < 1 then
        error("INVALID_ARGUMENT", "from_day, " .. day_of(first) .. ", is after to_day, " .. day_of(last))
    end
    if count > DAYS_MAX then
        error("INVALID_ARGUMENT", "from_day to to_day is " .. count .. " days, above the limit of " .. DAYS_MAX, "TOO_MANY_DAYS")
    end
    local list = table.create(count)
    for index = 0, count - 1 do
        table.insert(list, day_of(first + index * DAY_SECONDS))
    end
    return list
end

local function day_place(key, day)
    return place("day", key) .. "." .. day
end

-- Example: lightcloud.day_incr("visits", 3, "2026-11-25") --> 3
--- Adds to the key's counter for one day. A day is given as text, such as 2026-11-25.
---@procedure day_incr
---@key key
---@param delta integer? 1 by default
---@param day string? today (UTC) by default
---@return integer the sum for this day
function lightcloud.day_incr(key, delta, day)
    return add(day_place(key, day_of(noon("day", day))), whole("delta", delta, "1"))
end

-- Example: lightcloud.day_get("visits", "2026-11-25", "2026-11-25") --> { { day = "2026-11-25", count = 0 } }
--- Returns the key's counts for up to 366 days: a list of {day, count}, the earliest first. Days on which nothing was counted have the
--- count 0.
---@procedure day_get
---@read_only
---@key key
---@param from_day string? to_day by default
---@param to_day string? today (UTC) by default
---@return list
function lightcloud.day_get(key, from_day, to_day)
    local counts = json.array({})
    for _, day in days(from_day, to_day) do
        table.insert(counts, { day = day, count = counted(day_place(key, day)) })
    end
    return counts
end

-- Example: lightcloud.day_incr("visits")
-- Example: lightcloud.day_reset("visits") --> 1
--- Sets the key's counters for a range of days to 0.
---@procedure day_reset
---@key key
---@param from_day string? to_day by default
---@param to_day string? today (UTC) by default
---@return integer the number of days on which something had been counted
function lightcloud.day_reset(key, from_day, to_day)
    local count = 0
    for _, day in days(from_day, to_day) do
        if kv.delete(day_place(key, day)) then
            count += 1
        end
    end
    return count
end

return lightcloud
