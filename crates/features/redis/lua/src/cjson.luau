-- Lua CJSON. It differs from the procedures' `json`: strings need not be UTF-8, numbers have 14 digits, and an empty table is an object.
local find, match, sub, gsub, format = string.find, string.match, string.sub, string.gsub, string.format

local cjson = { null = newproxy() }

local DEFAULTS = {
    encode_max_depth = 1000, decode_max_depth = 1000, encode_number_precision = 14,
    encode_invalid_numbers = false, encode_keep_buffer = true, encode_sparse_array = false,
}
local settings = DEFAULTS

-- Settings last for one script, since the next may be another user's.
function cjson.reset()
    settings = DEFAULTS
end

for name in DEFAULTS do
    cjson[name] = function(value)
        if value ~= nil then
            settings = table.clone(settings)
            settings[name] = value ~= "off" and value
        end
        return settings[name]
    end
end

local UNESCAPED = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local ESCAPED = { ["\127"] = "\\u007f" }
for byte = 0, 31 do
    ESCAPED[string.char(byte)] = format("\\u%04x", byte)
end
for letter, character in UNESCAPED do
    ESCAPED[character] = "\\" .. letter
end

local function refuse(value, problem)
    error(`Cannot serialise {type(value)}: {problem}`, 0)
end

-- Returns 0 for an object.
local function array_length(value)
    local count, highest = 0, 0
    for key in next, value do
        if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then
            return 0
        end
        count, highest = count + 1, math.max(highest, key)
    end
    if highest > 2 * count and highest > 10 then
        return if settings.encode_sparse_array then 0 else refuse(value, "excessively sparse array")
    end
    return highest
end

local function encode(value, depth)
    local kind = type(value)
    if kind == "string" then
        return '"' .. gsub(value, '[%c"\\/]', ESCAPED) .. '"'
    elseif kind == "number" then
        if value - value ~= 0 and not settings.encode_invalid_numbers then
            refuse(value, "must not be NaN or Inf")
        end
        return format(`%.{settings.encode_number_precision}g`, value)
    elseif kind ~= "table" then
        local is_null = value == nil or value == cjson.null
        return if is_null then "null" elseif kind == "boolean" then tostring(value) else refuse(value, "type not supported")
    elseif depth > settings.encode_max_depth then
        error(`Cannot serialise, excessive nesting ({depth})`, 0)
    end
    local parts = {}
    for index = 1, array_length(value) do
        parts[index] = encode(rawget(value, index), depth + 1)
    end
    if #parts > 0 then
        return "[" .. table.concat(parts, ",") .. "]"
    end
    for key, inner in next, value do
        if type(key) ~= "string" and type(key) ~= "number" then
            refuse(key, "table key must be a number or string")
        end
        table.insert(parts, encode(if type(key) == "number" then encode(key) else key) .. ":" .. encode(inner, depth + 1))
    end
    return "{" .. table.concat(parts, ",") .. "}"
end

function cjson.encode(value)
    return encode(value, 1)
end

local function expected(what, text, at)
    error(`Expected {what} but found {if at > #text then "T_END" else "invalid token"} at character {at}`, 0)
end

-- Returns the next character that is no space, and its position.
local function peek(text, at)
    at = find(text, "%S", at) or #text + 1
    return sub(text, at, at), at
end

local function decode_string(text, at)
    local parts = {}
    while true do
        local stop = find(text, '["\\]', at) or expected("value", text, #text + 1)
        table.insert(parts, sub(text, at, stop - 1))
        if sub(text, stop, stop) == '"' then
            return table.concat(parts), stop + 1
        end
        local character = UNESCAPED[sub(text, stop + 1, stop + 1)]
        at = stop + 2
        if not character then
            local code = tonumber(match(text, "^\\u(%x%x%x%x)", stop) or expected("value", text, stop), 16)
            at += 4
            if code >= 0xd800 and code < 0xe000 then
                local low = code < 0xdc00 and match(sub(text, at, at + 5), "\\u([dD][c-fC-F]%x%x)") or expected("value", text, stop)
                code, at = 0x10000 + (code - 0xd800) * 0x400 + tonumber(low, 16) - 0xdc00, at + 6
            end
            character = utf8.char(code)
        end
        table.insert(parts, character)
    end
end

local WORDS = { ["true"] = true, ["false"] = false, null = cjson.null }

-- Returns a value, and the position after it.
local function decode(text, from, depth)
    local token, at = peek(text, from)
    if token == '"' then
        return decode_string(text, at + 1)
    elseif token ~= "[" and token ~= "{" then
        local word = match(text, "^[%w.+-]*", at)
        return if WORDS[word] ~= nil then WORDS[word] else tonumber(word) or expected("value", text, at), at + #word
    elseif depth > settings.decode_max_depth then
        error(`Found too many nested data structures ({depth}) at character {at}`, 0)
    end
    local container, closing = {}, if token == "[" then "]" else "}"
    if peek(text, at + 1) == closing then
        token, at = peek(text, at + 1)
    end
    while token ~= closing do
        local key = #container + 1
        if closing == "}" then
            token, at = peek(text, at + 1)
            key, at = decode_string(text, if token == '"' then at + 1 else expected("object key string", text, at))
            token, at = peek(text, at)
            if token ~= ":" then
                expected("colon", text, at)
            end
        end
        container[key], at = decode(text, at + 1, depth + 1)
        token, at = peek(text, at)
        if token ~= "," and token ~= closing then
            expected(if closing == "]" then "comma or array end" else "comma or object end", text, at)
        end
    end
    return container, at + 1
end

function cjson.decode(text)
    text = sub(text, 1)
    local value, after = decode(text, 1, 1)
    local token, at = peek(text, after)
    return if token == "" then value else expected("the end", text, at)
end

return table.freeze(cjson)
