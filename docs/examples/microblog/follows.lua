-- Both accounts are keys of these calls, so the library needs no further role.

local access = require("./lib/access")
local graph = require("./lib/graph")

--- Puts the author's future posts into the reader's timeline. Following twice changes nothing.
---@procedure follow
---@key reader
---@key author
---@param session string the reader's
function follow(reader, author, session)
    access.require_session(reader, session)
    access.require_profile(author)
    if reader == author then
        error("INVALID_ARGUMENT", "you cannot follow yourself", "OWN_ACCOUNT")
    end
    graph.link(reader, author)
end

--- The posts that have already arrived stay in the reader's timeline.
---@procedure unfollow
---@key reader
---@key author
---@param session string the reader's
function unfollow(reader, author, session)
    access.require_session(reader, session)
    graph.unlink(reader, author)
end
