-- Runs once in each new virtual machine, after prelude.luau. It defines those functions of Tokyo Tyrant that call back into Lua,
-- or that only work on tables. They are written in Lua so that they can be interrupted, and so that their memory counts towards
-- the call's limit. Nothing in this file keeps a value from one call to the next.

local globals, internal = ...

local error, type, pcall, select, rawlen, rawget = error, type, pcall, select, rawlen, rawget
local sort, insert = table.sort, table.insert
local page, stash_page, is_stale, leave = internal.page, internal.stash_page, internal.is_stale, internal.leave
local text, load = internal.text, internal._eval
local get, as_list = globals._get, globals.json.array

-- Calls visit(key, value) for each pair, in the order of the keys, until `visit` returns false or nil. Returns false if `visit`
-- ended the loop, and true otherwise. Pairs are read in pages. If `visit` writes a key in the part of the page that the loop has
-- not reached yet, that part is read again, so that the loop sees the change. Since reading a pair takes time, a page should not
-- have many more pairs than the loop will visit. The first page is small, since many loops end at the first pair. Each later page
-- has up to twice as many pairs as were visited in the one before.
local function each(read, visit)
    local after, size, number = nil, 8, nil
    while true do
        local pairs
        pairs, number = read(after, size, number)
        local length = rawlen(pairs)
        if length == 0 then
            return true
        end
        size = length
        for i = 1, length, 2 do
            after = pairs[i]
            if not visit(after, pairs[i + 1]) then
                leave(number)
                return false
            end
            if is_stale(number, after) then
                size = i + 1
                break
            end
        end
    end
end

-- Returns true, even if the callback ended the loop.
function globals._foreach(...)
    local visit = ...
    if select("#", ...) ~= 1 or type(visit) ~= "function" then
        error("_foreach: expected 1 argument, a function", 2)
    end
    each(page, visit)
    return true
end

function globals._stashforeach(...)
    local visit = ...
    if select("#", ...) ~= 1 or type(visit) ~= "function" then
        error("_stashforeach: expected 1 argument, a function", 2)
    end
    each(stash_page, visit)
    return true
end

-- If the mapper returns nothing, the loop continues, as in Tokyo Tyrant. The reducer, however, must return true to continue.
function globals._mapreduce(...)
    local count = select("#", ...)
    local mapper, reducer, keys = ...
    if count < 2 or count > 3 or type(mapper) ~= "function" or type(reducer) ~= "function" then
        error("_mapreduce: expected 2 functions, a mapper and a reducer, and perhaps keys", 2)
    end
    local groups, names = {}, {}
    local function emit(...)
        local key, value = ...
        key, value = text(key), text(value)
        if select("#", ...) ~= 2 or not key or not value then
            error("emit: expected 2 arguments, a key and a value, strings or numbers", 2)
        end
        local group = groups[key]
        if group then
            insert(group, value)
        else
            groups[key] = { value }
            insert(names, key)
        end
        return true
    end
    local function map(key, value)
        return mapper(key, value, emit) ~= false
    end
    if keys == nil then
        if not each(page, map) then
            return false
        end
    else
        if type(keys) ~= "table" then
            keys = { keys }
        end
        for i = 1, rawlen(keys) do
            local key = text(rawget(keys, i))
            local value = key and get(key)
            if value and not map(key, value) then
                return false
            end
        end
    end
    sort(names)
    for _, name in names do
        if not reducer(name, groups[name]) then
            return false
        end
    end
    return true
end

-- Returns true, or false and the error.
function globals._eval(...)
    if select("#", ...) ~= 1 then
        error("_eval: expected 1 argument, got " .. select("#", ...), 2)
    end
    local chunk, problem = load((...))
    if not chunk then
        return false, problem
    end
    local ok, message = pcall(chunk)
    if ok then
        return true
    end
    return false, text(message) or "a " .. type(message)
end

-- Returns the arrays among the arguments. A single argument may also be an array of arrays.
local function arrays(...)
    local given = { ... }
    if rawlen(given) == 1 and type(given[1]) == "table" and type(rawget(given[1], 1)) == "table" then
        given = given[1]
    end
    local found = {}
    for i = 1, rawlen(given) do
        if type(rawget(given, i)) == "table" then
            insert(found, rawget(given, i))
        end
    end
    return found
end

-- The result lists the elements in the order in which they first appear.
function globals._union(...)
    local seen, result = {}, as_list({})
    for _, array in arrays(...) do
        for i = 1, rawlen(array) do
            local element = text(rawget(array, i))
            if element and not seen[element] then
                seen[element] = true
                insert(result, element)
            end
        end
    end
    return result
end

-- The result keeps the order of the first array.
function globals._isect(...)
    local given = arrays(...)
    local counts, order = {}, {}
    for number, array in given do
        for i = 1, rawlen(array) do
            local element = text(rawget(array, i))
            if element and number == 1 and not counts[element] then
                counts[element] = 1
                insert(order, element)
            elseif element and counts[element] == number - 1 then
                counts[element] = number
            end
        end
    end
    local result = as_list({})
    for _, element in order do
        if counts[element] == rawlen(given) then
            insert(result, element)
        end
    end
    return result
end
