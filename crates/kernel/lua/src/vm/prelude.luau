-- Runs once in each new virtual machine, before its tables are made read-only. It adapts a few of Luau's functions,
-- and wraps those of the API.
--
-- This file is compiled without line numbers, so that the errors of built-in functions that it calls do not point to this file.
-- Its own functions pass a level to `error`, so that their errors point to the line of the script that called them.

-- The API's functions run their operations with `gate.enter`. Its error is UNAVAILABLE while no procedure is running.
-- `locate(file, path)` returns a path as the project's top would write it, or nil if it is invalid.
local gate, UNAVAILABLE, globals, locate = ...

local error, type, tonumber, tostring, gcinfo = error, type, tonumber, tostring, gcinfo

-- Luau's own function returns nil for an `integer`, so that `tonumber(id) or 0` would be 0. One that a double might not hold exactly
-- stays as it is, because a rounded id would be somebody else's.
local integer_to_number, abs = integer.tonumber, math.abs
function globals.tonumber(...)
    local value = ...
    local number = tonumber(...)
    if number or type(value) ~= "integer" then
        return number
    end
    number = integer_to_number(value)
    return if abs(number) < 2 ^ 53 then number else value
end

-- Lua 5.1 programs often request a garbage collection. It is not needed here, since Cirrus collects garbage itself.
function globals.collectgarbage(option)
    return if option == "count" then gcinfo() else 0
end

-- In place of a number of results: the second result is left out if it is nil.
local ONE_OR_TWO = 3

-- Returns the API's function with this index. Many of these functions return one value, and must not return a second one:
-- `tonumber(_get(key))` would use it as the base.
local function bind(index, returns)
    if returns == 0 then
        return function(...)
            return (gate.enter(index, ...))
        end
    elseif returns == 1 then
        return function(...)
            local failure, value = gate.enter(index, ...)
            if failure then
                error(failure, 2)
            end
            return value
        end
    end
    return function(...)
        local failure, value, second = gate.enter(index, ...)
        if failure then
            error(failure, 2)
        end
        if returns == ONE_OR_TWO and second == nil then
            return value
        end
        return value, second
    end
end

-- Returns the function `require` for one file. `requirable` contains the libraries and modules that it can return. If one is
-- missing there, the argument is recorded in `note`, so that an upload can look for it. A call can only require what the upload
-- has found.
local byte, DOT = string.byte, string.byte(".")
local function require_from(requirable, note, file)
    return function(name)
        if type(name) ~= "string" then
            error("require takes the name of a library", 2)
        end
        local exports = requirable[if byte(name) == DOT then locate(file, name) else name]
        if exports == nil then
            if note.missing == nil then
                note.missing = name
            end
            error("library " .. name .. " was not required when this library was uploaded; require it at the top", 2)
        end
        return exports
    end
end

-- Adapts the function behind `json.encode`. Rust can only tell a large whole number from an `integer` inside a table.
local select, substring = select, string.sub
local function with_large_numbers(encode)
    return function(...)
        local value = ...
        local is_large = type(value) == "number" and 2 ^ 53 < abs(value) and abs(value) <= 2 ^ 63
        if not is_large or select("#", ...) > 1 then
            return encode(...)
        end
        local failure, list = encode({ value })
        return failure, list and substring(list, 2, -2)
    end
end

-- Wraps a function that uses no keys. Instead of a value, `run` may return the digits of a 64-bit integer.
local fromstring = integer.fromstring
local function wrap(run, table_name, name)
    if table_name == "json" and name == "encode" then
        run = with_large_numbers(run)
    end
    return function(...)
        local failure, value, digits = run(...)
        if failure then
            error(failure, 2)
        end
        return if digits then fromstring(digits) else value
    end
end

-- The types whose values an error's message would show only by their addresses.
local HAS_ADDRESS = { table = true, ["function"] = true, thread = true, buffer = true }

-- Runs after all functions are bound. `internal` contains the functions that scripts cannot use.
local function finish(internal)
    setmetatable(globals.log, table.freeze({
        __call = function(_, ...)
            local failure = internal.log(...)
            if failure then
                error(failure, 2)
            end
            return nil
        end,
        __metatable = "locked",
    }))

    -- Works like Lua's `error`, whose level 1 stands for the caller's line. Given a status code, a message and optionally a
    -- reason instead, it makes the call fail with these.
    function globals.error(message, level, reason)
        if type(message) == "string" and type(level) == "string" and not tonumber(level) then
            local failure = internal.error(message, level, reason)
            error(if failure == UNAVAILABLE then message .. ": " .. level else failure, 2)
        end
        local number = if level == nil then 1 else tonumber(level)
        if not number then
            error("invalid argument #2 to 'error' (number expected, got " .. type(level) .. ")", 2)
        end
        if HAS_ADDRESS[type(message)] then
            internal.note_raised(message)
        end
        error(message, if number > 0 then number + 1 else number)
    end

    -- Luau's own function refuses a table as its message. An assertion that holds rarely gets here, since the compiler inlines it.
    internal.native_assert = globals.assert
    function globals.assert(...)
        local value, message = ...
        if value then
            return ...
        end
        if HAS_ADDRESS[type(message)] then
            internal.note_raised(message)
            error(message)
        end
        error(if message == nil then "assertion failed!" else tostring(message), 2)
    end
end

return {
    bind = bind,
    require_from = require_from,
    wrap = wrap,
    finish = finish,
}
