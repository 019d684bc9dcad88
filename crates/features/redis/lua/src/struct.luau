-- Roberto Ierusalimschy's `struct`. Unlike in `string.pack`, `s` ends with a zero, `c0` takes its length from the data, and integers wrap.
local SIZES = { b = 1, h = 2, i = 4, l = 8, t = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }

-- Calls `visit(letter, size, byte order, alignment)` for each field of a format.
local function each(format, visit)
    local order, alignment = "<", 1
    for letter, digits in string.gmatch(format, "(%S)(%d*)") do
        local size = SIZES[string.lower(letter)]
        if letter == "<" or letter == ">" or letter == "=" then
            order = letter
        elseif letter == "!" then
            alignment = tonumber(digits) or 8
        elseif size then
            size = tonumber(digits) or size
            visit(letter, size, order, if letter == "c" or size == 0 then 1 else math.min(size, alignment))
        else
            error(`invalid format option '{letter}'`, 0)
        end
    end
end

local struct = {}

function struct.pack(format, ...)
    local values, used, packed = { ... }, 0, ""
    each(format, function(letter, size, order, alignment)
        packed ..= string.rep("\0", -#packed % alignment)
        if letter == "x" then
            packed ..= "\0"
            return
        end
        used += 1
        local value = values[used]
        if letter == "c" or letter == "s" then
            assert(string.len(value) >= size, "string too short")
            packed ..= string.sub(value, 1, if size == 0 then -1 else size) .. (if letter == "s" then "\0" else "")
        elseif letter == "f" or letter == "d" then
            packed ..= string.pack(order .. letter, value)
        else
            local bytes = string.sub(string.pack("<i16", if value + 0 >= 2 ^ 63 then value - 2 ^ 64 else value), 1, size)
            packed ..= if order == ">" then string.reverse(bytes) else bytes
        end
    end)
    return packed
end

function struct.unpack(format, data, position)
    local values = {}
    position = position or 1
    assert(position >= 1, "offset must be 1 or greater")
    each(format, function(letter, size, order, alignment)
        local field = letter
        if letter == "c" then
            field ..= if size > 0 then size else assert(tonumber((table.remove(values))), "format 'c0' needs a previous size")
        elseif letter == "s" then
            field = "z"
        elseif letter == "x" then
            position += 1
            return
        elseif letter ~= "f" and letter ~= "d" then
            field = (if letter == string.lower(letter) then "i" else "I") .. size
        end
        values[#values + 1], position = string.unpack(order .. field, data, position + (1 - position) % alignment)
    end)
    table.insert(values, position)
    return unpack(values)
end

function struct.size(format)
    local total = 0
    each(format, function(_, size, _, alignment)
        assert(size > 0, "options 'c0' - 's' have undefined sizes")
        total += -total % alignment + size
    end)
    return total
end

return table.freeze(struct)
