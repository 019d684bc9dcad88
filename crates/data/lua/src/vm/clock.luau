-- Runs once in each virtual machine of a test. It makes Luau's `os.time` and `os.date` use the test's clock.

local globals, now = ...
local time, date = globals.os.time, globals.os.date

function globals.os.time(moment)
    return if moment == nil then now() else time(moment)
end

function globals.os.date(format, seconds)
    return date(format, if seconds == nil then now() else seconds)
end
