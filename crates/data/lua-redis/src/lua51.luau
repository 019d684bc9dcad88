-- What Lua 5.1's standard library accepts, and Luau's does not.
local gsub = string.gsub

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
