-- Generates and compares values for the comparison of conversions.

-- The reference cannot tell a large `integer` from a number unless a double would round it.
local NUMBERS = {
    0, -0, 1, -1, 0.1, 1e18, 1e300, 5e-324, 2 ^ 53, 2 ^ 53 + 2, -2 ^ 53, 2 ^ 63, -2 ^ 63, 2 ^ 64, integer.create(2),
    integer.fromstring("9007199254740993"), integer.fromstring("9223372036854775807"), integer.fromstring("-9223372036854775807"),
}
local TEXTS = { "", "a", "ab", "a b", "é", "😀", '"', "\\", "/", "\0", "\n", "\31", "\127", "1", string.rep("long ", 20) }
local ODD = { math.huge, 1.5, 0, 3, 99, "\255", "x", true, json.null, {}, print, coroutine.create(print), buffer.create(1), vector.zero, newproxy() }
-- On both sides of the sizes and depths at which a conversion changes its method, or refuses.
local SIZES = { 23, 24, 25, 31, 32, 33, 63, 64, 65, 66, 300 }
local TABLES_MAX = 40

-- Returns the value that the bytes describe. Most values can be converted.
local function generate(bytes)
    local position = 0
    local tables = {}

    local function draw(count)
        position += 1
        return (string.byte(bytes, position) or 0) % count
    end
    local function pick(choices)
        return choices[draw(#choices) + 1]
    end

    local value

    local function new_table()
        local created = {}
        table.insert(tables, created)
        local is_list = draw(2) == 0
        for index = 1, if draw(8) == 1 then pick(SIZES) else draw(6) do
            created[if is_list then index else pick(TEXTS) .. index] = value()
        end

        local change = draw(48)
        if change == 1 then
            created[pick(ODD)] = value()
        elseif change == 2 then
            created[draw(4)] = nil
        elseif change == 3 then
            setmetatable(created, { __index = error, __len = error, __iter = error })
        elseif change == 4 then
            for _ = 1, pick(SIZES) do
                created = if is_list then { created } else { inner = created }
            end
        elseif change == 5 or (is_list and change > 30) then
            json.array(created)
        end
        return created
    end

    function value()
        local kind = draw(256)
        if kind == 255 then
            return pick(ODD)
        elseif kind == 254 then
            return 0 / 0
        elseif kind == 253 and #tables > 0 and #tables < 4 then
            -- A cycle, or a shared table. With many of them, the output would grow exponentially.
            return pick(tables)
        elseif (kind > 200 or (position == 1 and kind > 20)) and #tables < TABLES_MAX then
            return new_table()
        elseif kind % 4 == 0 then
            return pick({ true, false, json.null })
        elseif kind % 4 == 1 then
            return pick(NUMBERS)
        elseif kind % 4 == 2 then
            return draw(256) / 8
        end
        return pick(TEXTS) .. string.char(draw(128))
    end

    return value()
end

-- Whether two values are equal, also in their types, their marks, and the signs of their zeros.
local function same(left, right)
    if type(left) ~= type(right) then
        return false
    elseif type(left) ~= "table" then
        return tostring(left) == tostring(right)
    end

    for key, value in left do
        if not same(value, right[key]) then
            return false
        end
    end
    for key in right do
        if left[key] == nil then
            return false
        end
    end
    return getmetatable(left) == getmetatable(right)
end

return {
    generate = generate,
    same = same,
    array = getmetatable(json.array({})),
    place = function(target, key, digits)
        target[key] = integer.fromstring(digits)
    end,
    -- These return whether they have succeeded, and the result or the error. A table carries an `integer` through mlua.
    encode = function(value)
        return { pcall(json.encode, value) }
    end,
    decode = function(text)
        return { pcall(json.decode, text) }
    end,
}
