-- LuaBitOp. Unlike those of `bit32`, its results are signed, and its shifts count modulo 32.
local bit = {}

local function signed(number)
    return if number >= 2 ^ 31 then number - 2 ^ 32 else number
end

for name, run in { tobit = bit32.bor, bnot = bit32.bnot, band = bit32.band, bor = bit32.bor, bxor = bit32.bxor, bswap = bit32.byteswap } do
    bit[name] = function(first, ...)
        return signed(run(first, ...))
    end
end

for name, run in { lshift = bit32.lshift, rshift = bit32.rshift, arshift = bit32.arshift, rol = bit32.lrotate, ror = bit32.rrotate } do
    bit[name] = function(number, count)
        return signed(run(number, count % 32))
    end
end

function bit.tohex(number, digits)
    digits = tonumber(digits) or 8
    return string.sub(string.format(if digits < 0 then "%08X" else "%08x", bit32.bor(number)), 9 - math.min(math.abs(digits), 8))
end

return table.freeze(bit)
