local function membership(workspace, user)
    return "{" .. workspace .. "}member/" .. user
end

local function require_member(workspace)
    local user = caller().user
    if kv.get(membership(workspace, user)) ~= "yes" then
        error("PERMISSION_DENIED", "no member")
    end
    return user
end

--- A late copy of this request does not undo a removal.
---@procedure invite
function invite(workspace, user)
    kv.put(membership(workspace, user), "yes", { if_absent = true })
end

---@procedure remove
function remove(workspace, user)
    kv.put(membership(workspace, user), "no")
end

---@procedure write
---@shared
---@key workspace
function write(workspace)
    local user = require_member(workspace)
    kv.incr(workspace)
    return user
end

---@procedure read
---@shared
---@read_only
---@key workspace
function read(workspace)
    return require_member(workspace)
end
