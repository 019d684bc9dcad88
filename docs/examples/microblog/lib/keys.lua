-- The names of an account's keys. Each has the account's id as its hash tag, so all belong to one user, and lie in one shard.
-- The only other keys are the handles, such as @ada, whose value is the account's id.

-- Not a string in backticks, in which the braces would vanish.
local function tagged(kind, account)
    return kind .. "/{" .. account .. "}"
end

local keys = {}

function keys.profile(account) return tagged("profile", account) end
function keys.password_hash(account) return tagged("password-hash", account) end
function keys.login_attempts(account) return tagged("login-attempts", account) end
function keys.post_count(account) return tagged("post-count", account) end
function keys.timeline_count(account) return tagged("timeline-count", account) end

-- These are prefixes. The digest of a session, another account's id or a number follows.
function keys.sessions(account) return tagged("sessions", account) .. "/" end
function keys.followers(account) return tagged("followers", account) .. "/" end
function keys.following(account) return tagged("following", account) .. "/" end
function keys.posts(account) return tagged("posts", account) .. "/" end
function keys.timeline(account) return tagged("timeline", account) .. "/" end

--- Pads the number with zeros, so that the keys sort by it.
function keys.numbered(prefix, number)
    return prefix .. string.format("%010d", number)
end

return keys
