-- Changes to all existing accounts. `cirrus backfill` calls such a function once for each user.

local keys = require("./lib/keys")

--- Adds a badge to the account's profile.
---@procedure award_badge
---@key account
---@param badge string
function award_badge(account, badge)
    local stored = kv.get(keys.profile(account))
    -- The user may belong to another application, or be an account that is being deleted.
    if not stored then
        return
    end

    local profile = json.decode(stored)
    if not table.find(profile.badges, badge) then
        table.insert(profile.badges, badge)
        kv.put(keys.profile(account), json.encode(profile))
    end
end
