-- The globals of Redis's scripts, and the two ways into their code. Nothing of the procedures' API is among them.
local globals, environment, known_flags, sha1, log, compile = ...

local FUNCTIONS_MAX, TEXT_BYTES_MAX = 1000, 1024
local OUT_OF_MEMORY = "not enough memory"

-- While a script runs: the function that runs its commands, and its version of the protocol. While a library loads: its functions.
local call, resp3, registered = nil, false, nil

for name in string.gmatch([[
    assert collectgarbage gcinfo getmetatable ipairs math next pairs rawequal rawget rawset select setmetatable string table
    tonumber tostring type unpack
]], "%S+") do
    environment[name] = globals[name]
end
environment._G, environment._VERSION, environment.os = environment, "Lua 5.1", table.freeze({ clock = os.clock })

local function check(holds, problem)
    if not holds then
        error({ err = "ERR " .. problem })
    end
end

function environment.error(message, level)
    level = tonumber(level) or 1
    error(message, if level > 0 then level + 1 else 0)
end

function environment.loadstring(source)
    return compile(environment, source)
end

local function text_of(problem)
    local text = type(problem) == "table" and rawget(problem, "err")
    return type(text) == "string" and text
end

local function unwrap(succeeded, ...)
    if succeeded then
        return true, ...
    end
    return false, text_of((...)) or (...)
end

-- A script cannot catch a lack of memory. It is undone instead, and may run again with a larger heap.
local function unless_out_of_memory(succeeded, ...)
    if not succeeded and (...) == OUT_OF_MEMORY then
        error(OUT_OF_MEMORY, 0)
    end
    return succeeded, ...
end

function environment.pcall(...)
    return unwrap(unless_out_of_memory(pcall(...)))
end

function environment.xpcall(run, handler, ...)
    local function handle(problem)
        return if problem == OUT_OF_MEMORY then problem else handler(problem)
    end
    return unless_out_of_memory(xpcall(run, handle, ...))
end

environment.coroutine = table.clone(globals.coroutine)
function environment.coroutine.resume(...)
    return unless_out_of_memory(globals.coroutine.resume(...))
end
table.freeze(environment.coroutine)

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
}

function redis.call(...)
    local succeeded, reply = call(resp3, ...)
    if not succeeded then
        error(reply)
    end
    return reply
end

function redis.pcall(...)
    return (select(2, call(resp3, ...)))
end

function redis.sha1hex(...)
    check(select("#", ...) == 1, "wrong number of arguments")
    return sha1(tostring((...)))
end

function redis.status_reply(text)
    return if type(text) == "string" then { ok = text } else { err = "ERR wrong number or type of arguments" }
end

function redis.error_reply(text)
    text = if type(text) == "string" then string.gsub(text, "^%-", "") else "ERR wrong number or type of arguments"
    return { err = if string.find(text, " ", 1, true) then text else "ERR " .. text }
end

function redis.setresp(version)
    version = tonumber(version)
    check(version == 2 or version == 3, "RESP version must be 2 or 3.")
    resp3 = version == 3
end

function redis.log(level, ...)
    check(select("#", ...) > 0, "redis.log() requires two arguments or more.")
    check(tonumber(level), "First argument must be a number (log level).")
    local words = table.pack(...)
    for index = 1, words.n do
        words[index] = tostring(words[index])
    end
    log(table.concat(words, " "))
end

function redis.replicate_commands()
    return true
end

function redis.set_repl(mode)
    check(mode == redis.REPL_ALL, "Invalid replication flags: every write is replicated")
end

function redis.register_function(name, callback)
    check(registered, "redis.register_function can only be called on FUNCTION LOAD command")
    local given = if type(name) == "table" then name else { function_name = name, callback = callback }
    local description, flags = given.description, {}
    name, callback = given.function_name, given.callback
    check(type(name) == "string", "first argument to redis.register_function must be a string")
    check(type(callback) == "function", "second argument to redis.register_function must be a function")
    check(description == nil or type(description) == "string", "description argument given to redis.register_function must be a string")
    check(#name + #(description or "") <= TEXT_BYTES_MAX, `a function's name and description may have {TEXT_BYTES_MAX} bytes`)
    check(#registered < FUNCTIONS_MAX, `a library may have {FUNCTIONS_MAX} functions`)
    check(
        string.find(name, "^[%w_]+$"),
        "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
    )
    check(not registered[string.lower(name)], "Function already exists in the library")
    for index, flag in ipairs(given.flags or {}) do
        check(table.find(known_flags, flag) and index <= #known_flags, "unknown flag given")
        flags[index] = flag
    end
    registered[string.lower(name)] = true
    table.insert(registered, { name, callback, flags, description })
end

-- Valkey has the second name.
environment.redis, environment.server = table.freeze(redis), redis
table.freeze(setmetatable(environment, table.freeze({
    __index = function(_, name)
        error(`Script attempted to access nonexistent global variable '{name}'`, 2)
    end,
})))

-- Returns an error's text, and the place in the script.
local function describe(problem)
    local text = text_of(problem) or if type(problem) == "table" then "ERR unknown error" else "ERR " .. tostring(problem)
    text = string.gsub(text, "attempt to modify a readonly", "Attempt to modify a readonly")
    for level = 2, 200 do
        local source, line = debug.info(level, "sl")
        if source == "user_script" or source == "user_function" then
            return { text, `, on @{source}:{line}.` }
        end
    end
    return { text, "" }
end

local function protected(run, ...)
    environment.cjson.reset()
    local succeeded, outcome = xpcall(run, describe, ...)
    -- A script that has run out of memory is killed.
    if not succeeded and (type(outcome) ~= "table" or outcome[1] == "ERR " .. OUT_OF_MEMORY) then
        error(OUT_OF_MEMORY, 0)
    end
    return succeeded, outcome
end

local function unavailable()
    return false, { err = "ERR commands are not available while a library loads" }
end

return {
    environment = environment,
    invoke = function(run_command, run, name, keys, arguments)
        call, resp3, registered = run_command, false, nil
        local succeeded, outcome = protected(run, keys, arguments)
        return if succeeded then outcome else { err = `{outcome[1]} script: {name}{outcome[2]}` }, resp3
    end,
    register = function(main)
        call, registered = unavailable, {}
        local succeeded, outcome = protected(main)
        if not succeeded then
            return "Error registering functions: " .. string.sub(outcome[1], 1, TEXT_BYTES_MAX), {}
        end
        return if #registered == 0 then "No functions registered" else nil, registered
    end,
}
