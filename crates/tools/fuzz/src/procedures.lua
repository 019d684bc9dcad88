-- What ordinary procedures do with their arguments. The target `call` runs each function.

function echo(key, ...)
    return {...}
end

function decode(key, text)
    return json.encode(json.decode(text))
end

function encode(key, value)
    return json.decode(json.encode(value))
end

function split(key, text, separator)
    local parts = string.split(text, separator)
    table.sort(parts)
    return table.concat(parts, separator)
end

function match(key, text, pattern)
    return {string.match(text, pattern) or "", (string.gsub(text, pattern, "<%0>"))}
end

function format(key, value, template)
    return string.format(template, value)
end

function sort(key, list)
    table.sort(list)
    return list
end

function characters(key, text)
    return {tonumber(text) or 0, utf8.codepoint(text, 1, -1)}
end

function digest(key, text)
    return crypto.sha256(crypto.base64_decode(text)) .. crypto.hex_decode(text)
end

function store(key, name, options)
    kv.put(key .. name, name, options)
    return kv.incr(key .. name, name)
end

function scan(key, prefix, options)
    kv.put(key .. prefix, "value")
    return (kv.scan(key .. prefix, options))
end

---@procedure typed
---@param count integer
---@param ratio number?
---@param flag boolean?
---@param items list?
---@param fields map?
function typed(key, count, ratio, flag, items, fields)
    return {count = count, ratio = ratio, flag = flag, items = items, fields = fields}
end
