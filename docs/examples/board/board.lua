-- A board with notes, which the members of a workspace share. docs/procedures/shared-data.md explains it.

local function role_of(user)
    local row = sql.query("board", "SELECT role FROM members WHERE user = ?", user)[1]
    return row and row.role
end

local function require_member()
    local user = caller().user
    if not role_of(user) then
        error("PERMISSION_DENIED", "you are no member of this workspace", "NO_MEMBER")
    end
    return user
end

local function require_owner()
    if role_of(caller().user) ~= "owner" then
        error("PERMISSION_DENIED", "only the workspace's owner may do this", "NOT_OWNER")
    end
end

--- Creates a workspace. It is not shared, so your server chooses the name and the owner.
---@procedure create
---@key workspace
---@param owner string
function create(_workspace, owner)
    sql.exec("board", "INSERT INTO members (user, role) VALUES (?, 'owner')", owner)
end

---@procedure invite
---@shared
---@key workspace
---@param user string
function invite(_workspace, user)
    require_owner()
    sql.exec("board", "INSERT OR IGNORE INTO members (user, role) VALUES (?, 'member')", user)
end

---@procedure remove
---@shared
---@key workspace
---@param user string
function remove(_workspace, user)
    require_owner()
    sql.exec("board", "DELETE FROM members WHERE user = ? AND role = 'member'", user)
end

---@procedure post
---@shared
---@key workspace
---@param text string
---@return integer the note's id
function post(_workspace, text)
    local author = require_member()
    return sql.exec("board", "INSERT INTO notes (author, text) VALUES (?, ?)", author, text).last_insert_rowid
end

---@procedure newest
---@shared
---@read_only
---@key workspace
---@return {id: integer, author: string, text: string}[]
function newest(_workspace)
    require_member()
    return sql.query("board", "SELECT id, author, text FROM notes ORDER BY id DESC LIMIT 50")
end
