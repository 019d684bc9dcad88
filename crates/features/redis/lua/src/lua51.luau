-- Makes the standard library behave like that of Lua 5.1.
local globals, internal = ...
local gsub = string.gsub

-- Only procedures can raise a table with `assert`.
globals.assert = internal.native_assert

math.mod, string.gfind = math.fmod, string.gmatch

local function without_needless_escape(character)
    return if character == "%" or tonumber(character) then nil else character
end

function string.gsub(subject, pattern, replacement, count)
    if type(replacement) == "string" then
        replacement = gsub(replacement, "%%(.)", without_needless_escape)
    end
    return gsub(subject, pattern, replacement, count)
end
