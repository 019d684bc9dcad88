-- Accounts, their handles and their sessions. The server hashes passwords and session secrets, so neither reaches the cluster.

local access = require("./lib/access")
local graph = require("./lib/graph")
local keys = require("./lib/keys")

local HANDLE_LENGTH_MAX = 20
local LOGIN_ATTEMPTS_MAX = 5
local LOGIN_WINDOW_MS = 15 * 60 * 1000
local SESSION_TTL_MS = 30 * 24 * 60 * 60 * 1000

--- Creates an account, if nobody has the handle.
---@procedure register
---@key account a random id, which is never used again
---@key handle
---@param password_hash string
function register(account, handle, password_hash)
    if not handle:match("^@[a-z0-9_]+$") or #handle > 1 + HANDLE_LENGTH_MAX then
        error("INVALID_ARGUMENT", `a handle is @ and up to {HANDLE_LENGTH_MAX} of a-z, 0-9 and _`, "BAD_HANDLE")
    end
    if not kv.put(handle, account, { if_absent = true }) then
        error("ALREADY_EXISTS", `{handle} is taken`, "HANDLE_TAKEN")
    end

    local profile = json.encode({ handle = handle, badges = json.array({}) })
    if not kv.put(keys.profile(account), profile, { if_absent = true }) then
        error("ALREADY_EXISTS", "another account has this id", "ID_TAKEN")
    end
    kv.put(keys.password_hash(account), password_hash)
end

---@procedure find
---@read_only
---@key handle
---@return string the account's id
function find(handle)
    -- Without the first test, the caller could read any key.
    local account = handle:match("^@[a-z0-9_]+$") and kv.get(handle)
    if not account then
        error("NOT_FOUND", "nobody has this handle", "NO_ACCOUNT")
    end
    return account
end

---@procedure profile
---@read_only
---@key account
---@return {handle: string, badges: string[], posts: integer, followers: integer, following: integer}
function profile(account)
    local stored = access.require_profile(account)
    return {
        handle = stored.handle,
        badges = stored.badges,
        posts = tonumber(kv.get(keys.post_count(account))) or 0,
        followers = kv.count(keys.followers(account)),
        following = kv.count(keys.following(account)),
    }
end

--- Counts an attempt to log in. This call commits before the server compares the password, since an error would undo the count.
---@procedure begin_login
---@key account
---@return string the password's hash
function begin_login(account)
    access.require_profile(account)
    local attempts = kv.incr(keys.login_attempts(account), 1, { ttl_ms = LOGIN_WINDOW_MS })
    if attempts > LOGIN_ATTEMPTS_MAX then
        error("RESOURCE_EXHAUSTED", "too many attempts to log in; try again later", "TOO_MANY_ATTEMPTS")
    end
    return kv.get(keys.password_hash(account))
end

--- Opens a session. The server calls this only if the password was right.
---@procedure finish_login
---@key account
---@param session string the digest of the session's secret
function finish_login(account, session)
    access.require_profile(account)
    kv.delete(keys.login_attempts(account))
    kv.put(keys.sessions(account) .. session, "", { ttl_ms = SESSION_TTL_MS })
end

---@procedure log_out
---@key account
---@param session string
function log_out(account, session)
    kv.delete(keys.sessions(account) .. session)
end

--- Frees the handle, removes all follows and ends all sessions at once. The cluster then deletes the account's other keys.
---@procedure delete
---@reach cluster
---@key account
---@param session string
function delete(account, session)
    access.require_session(account, session)
    for _, reader in graph.followers(account) do
        graph.unlink(reader, account)
    end
    for _, author in graph.following(account) do
        graph.unlink(account, author)
    end

    kv.delete(access.require_profile(account).handle)
    kv.delete(keys.profile(account))
    kv.delete_user(account)
end
