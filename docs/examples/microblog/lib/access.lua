-- The checks with which the procedures begin. They also keep a late call from creating a deleted account's keys again.

local keys = require("./keys")

local access = {}

--- Returns the account's profile. An account exists for as long as it has one.
function access.require_profile(account)
    local profile = kv.get(keys.profile(account))
    if not profile then
        error("NOT_FOUND", "this account does not exist", "NO_ACCOUNT")
    end
    return json.decode(profile)
end

--- Fails unless the session is open. Deleting the profile thus ends all sessions at once.
function access.require_session(account, session)
    if not kv.get(keys.sessions(account) .. session) or not kv.get(keys.profile(account)) then
        error("UNAUTHENTICATED", "the session has ended; log in again", "NO_SESSION")
    end
end

return access
