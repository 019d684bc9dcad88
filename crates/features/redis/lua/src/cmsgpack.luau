-- MessagePack, as lua-cmsgpack reads and writes it.
local pack, char, insert = string.pack, string.char, table.insert

-- Deeper tables are written as nil.
local DEPTH_MAX = 16

-- The formats of the numbers, and of the lengths, that follow a tag.
local FORMATS = {
    [0xca] = ">f", [0xcb] = ">d",
    [0xcc] = ">I1", [0xcd] = ">I2", [0xce] = ">I4", [0xcf] = ">I8",
    [0xd0] = ">i1", [0xd1] = ">i2", [0xd2] = ">i4", [0xd3] = ">i8",
    [0xd9] = ">I1", [0xda] = ">I2", [0xdb] = ">I4",
    [0xdc] = ">I2", [0xdd] = ">I4", [0xde] = ">I2", [0xdf] = ">I4",
}

local SIZES = {}
for tag, format in FORMATS do
    SIZES[tag] = string.packsize(format)
end

-- Writes a number with the first tag, from this one on, that has room for `magnitude`.
local function smallest(tag, number, magnitude)
    while (magnitude or number) >= 256 ^ SIZES[tag] do
        tag += 1
    end
    return char(tag) .. pack(FORMATS[tag], number)
end

local function encode_number(number)
    if number % 1 ~= 0 or math.abs(number) >= 2 ^ 63 then
        return smallest(if string.unpack("f", pack("f", number)) == number then 0xca else 0xcb, number, 0)
    elseif number >= -32 and number < 128 then
        return char(number % 256)
    end
    return if number > 0 then smallest(0xcc, number) else smallest(0xd0, number, -2 * number - 1)
end

local function encode(parts, value, depth)
    local kind = type(value)
    if kind == "string" then
        insert(parts, if #value < 32 then char(0xa0 + #value) else smallest(0xd9, #value))
        insert(parts, value)
    elseif kind == "number" then
        insert(parts, encode_number(value))
    elseif kind == "table" and depth < DEPTH_MAX then
        local count, highest = 0, 0
        for key in next, value do
            count, highest = count + 1, math.max(highest, if type(key) == "number" and key >= 1 and key % 1 == 0 then key else math.huge)
        end
        if highest == count then
            insert(parts, if count < 16 then char(0x90 + count) else smallest(0xdc, count))
            for index = 1, count do
                encode(parts, value[index], depth + 1)
            end
        else
            insert(parts, if count < 16 then char(0x80 + count) else smallest(0xde, count))
            for key, inner in next, value do
                encode(parts, key, depth + 1)
                encode(parts, inner, depth + 1)
            end
        end
    else
        insert(parts, if value == true then "\xc3" elseif value == false then "\xc2" else "\xc0")
    end
end

local function need(data, last)
    if last > #data then
        error("Missing bytes in input.", 0)
    end
end

-- Returns a value, and the position after it.
local function decode(data, at)
    need(data, at)
    local tag, number = string.byte(data, at), nil
    at += 1
    if tag < 0x80 or tag >= 0xe0 then
        return if tag < 0x80 then tag else tag - 256, at
    elseif tag < 0xc0 then
        number, tag = tag % (if tag < 0xa0 then 16 else 32), if tag < 0x90 then 0xde elseif tag < 0xa0 then 0xdc else 0xd9
    elseif tag == 0xc0 or tag == 0xc2 or tag == 0xc3 then
        return if tag == 0xc0 then nil else tag == 0xc3, at
    else
        local format = FORMATS[tag] or error("Bad data format in input.", 0)
        need(data, at + SIZES[tag] - 1)
        number, at = string.unpack(format, data, at)
    end
    if tag < 0xd9 then
        return number, at
    elseif tag < 0xdc then
        need(data, at + number - 1)
        return string.sub(data, at, at + number - 1), at + number
    end
    local container = {}
    for index = 1, number do
        local key = index
        if tag >= 0xde then
            key, at = decode(data, at)
        end
        container[key], at = decode(data, at)
    end
    return container, at
end

local cmsgpack = {}

function cmsgpack.pack(...)
    local parts, values = {}, table.pack(...)
    assert(values.n > 0, "MessagePack pack needs input.")
    for index = 1, values.n do
        encode(parts, values[index], 0)
    end
    return table.concat(parts)
end

function cmsgpack.unpack_limit(data, limit, offset)
    local values, count, at = {}, 0, (offset or 0) + 1
    assert(at >= 1 and at <= #data + 1, "Invalid request to unpack: the offset is outside the input.")
    while at <= #data and count < limit do
        count += 1
        values[count], at = decode(data, at)
    end
    return if at > #data then -1 else at - 1, unpack(values, 1, count)
end

function cmsgpack.unpack_one(data, offset)
    return cmsgpack.unpack_limit(data, 1, offset)
end

function cmsgpack.unpack(data)
    return select(2, cmsgpack.unpack_limit(data, math.huge))
end

return table.freeze(cmsgpack)
