-- Runs once for each test, before the test file. It defines the functions that tests have in addition to the procedures' API. It
-- is compiled without line numbers, like prelude.luau.
--
-- `failure` and `expectation` are the metatables of the errors that failed calls and unmet expectations raise.

local environment, failure, expectation, native = ...

local error, type, pcall, select, tostring, getmetatable, setmetatable =
    error, type, pcall, select, tostring, getmetatable, setmetatable
local find, match, sub = string.find, string.match, string.sub
local fromstring = integer.fromstring

function failure.__tostring(problem)
    local own = problem.procedure_reason
    return problem.reason .. ": " .. (if own then own .. ": " else "") .. problem.message
end

function expectation.__tostring(problem)
    local text = problem.message
    if problem.expected then
        text ..= ": expected " .. problem.expected .. ", got " .. problem.actual
    end
    return text
end

-- Wraps a function that returns an error to raise, or nil and its value. Instead of the value, it may return the digits of a
-- 64-bit integer. If the error is text, it is raised at the caller's line.
local function raising(run)
    return function(...)
        local problem, value, digits = run(...)
        if problem ~= nil then
            error(problem, if type(problem) == "string" then 2 else 0)
        end
        return if digits then fromstring(digits) else value
    end
end

environment.call = raising(native.call)
environment.call_text = raising(native.call_text)
environment.require = raising(native.require)
environment.advance = raising(native.advance)

local CALLER_FIELDS = { account = "string", user = "string", claims = "table", roles = "table" }

function environment.set_caller(who)
    if type(who) ~= "table" then
        error("set_caller takes a table, got " .. type(who), 2)
    end
    for name, value in who do
        local expected = CALLER_FIELDS[name]
        if expected == nil then
            error("set_caller: the fields are account, user, claims and roles, not " .. tostring(name), 2)
        elseif type(value) ~= expected then
            error("set_caller: " .. name .. " must be a " .. expected .. ", got " .. type(value), 2)
        end
    end
    if who.claims and (who.account or not who.user) then
        error("set_caller: claims come from a JWT, which has a user and no account", 2)
    end
    if who.roles and (who.account or not who.user or #who.roles == 0) then
        error("set_caller: roles must list at least one role of a JWT, which has a user and no account", 2)
    end

    native.set_caller({ account = who.account, user = who.user, claims = json.encode(who.claims or {}), roles = who.roles or {} })
end

local function fail(message, expected, actual)
    local problem = { message = message, expected = expected, actual = actual, line = native.line() }
    error(setmetatable(problem, expectation), 0)
end

local function titled(message, problem)
    return if message == nil then problem else tostring(message) .. ": " .. problem
end

local expect = {}

function expect.equal(...)
    local count = select("#", ...)
    if count < 2 or count > 3 then
        error("expect.equal takes the actual value, the expected one, and perhaps a message; got " .. count .. " arguments", 2)
    end
    local actual, expected, message = ...
    local problem, path = native.difference(actual, expected)
    if problem then
        error("expect.equal: " .. problem, 2)
    end
    if path then
        local where = if path == "" then "not equal" else "not equal at " .. path
        fail(titled(message, where), native.describe(expected), native.describe(actual))
    end
end

function expect.match(...)
    local text, pattern, message = ...
    if type(text) == "number" then
        text = tostring(text)
    end
    if type(pattern) ~= "string" or select("#", ...) > 3 then
        error("expect.match takes a text, a pattern, and perhaps a message", 2)
    end
    if type(text) ~= "string" or not find(text, pattern) then
        fail(titled(message, "no match"), "a match of " .. native.describe(pattern), native.describe(text))
    end
end

local function is_about(problem, reason)
    if getmetatable(problem) == failure then
        return problem.reason == reason or problem.procedure_reason == reason or problem.code == reason
    end
    -- Functions such as `kv.get` raise text such as "KEY_EMPTY: key is empty". It may begin with a file name and a line number.
    local text = tostring(problem)
    text = match(text, "^[^%s:]+:%d+: (.*)$") or text
    return text == reason or sub(text, 1, #reason + 1) == reason .. ":"
end

function expect.error(reason, run, ...)
    if (reason ~= nil and type(reason) ~= "string") or type(run) ~= "function" then
        error("expect.error takes a reason, or nil for any, and a function, perhaps with arguments", 2)
    end
    local wanted = reason or "an error"
    local ok, problem = pcall(run, ...)
    if ok then
        fail("no error was raised", wanted, "the result " .. native.describe(problem))
    end
    if getmetatable(problem) == expectation then
        error(problem, 0)
    end
    if reason ~= nil and not is_about(problem, reason) then
        local is_text = type(problem) ~= "table" or getmetatable(problem) == failure
        fail("another error was raised", wanted, if is_text then tostring(problem) else native.describe(problem))
    end
    return problem
end

environment.expect = table.freeze(expect)
