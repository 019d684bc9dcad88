-- election.lua: the leader is the candidate that holds a lock
local lock = require("lock")

--- Elects the candidate if nobody leads, or renews its lease if it leads. Returns {leader, term}.
---@procedure campaign
---@key election
---@param candidate string
---@param lease_ms integer
function campaign(election, candidate, lease_ms)
    local held = lock.holder(election)
    if held and held.owner ~= candidate then
        return { leader = held.owner, term = held.token }
    end
    return { leader = candidate, term = lock.acquire(election, candidate, lease_ms) }
end
