-- Each call is one transaction. Its first argument is a key, which says whose data it uses.
local DATABASE = "PROJECT"
local DAY_MS = 24 * 60 * 60 * 1000

--- Stores a note, and returns its id.
---@procedure add
---@key user
---@param text string
---@return integer
function add(user, text)
    if text == "" then
        error("INVALID_ARGUMENT", "a note needs a text", "EMPTY_NOTE")
    end
    local result = sql.exec(DATABASE, "INSERT INTO notes (text, created_at_ms) VALUES (?, ?)", text, now())
    return result.last_insert_rowid
end

--- Returns the latest notes.
---@procedure list
---@read_only
---@key user
function list(user)
    return sql.query(DATABASE, "SELECT id, text FROM notes ORDER BY id DESC LIMIT 100")
end

--- Deletes the notes that are older than some days, and returns their number.
---@procedure delete_old
---@key user
---@param days integer
---@return integer
function delete_old(user, days)
    return sql.exec(DATABASE, "DELETE FROM notes WHERE created_at_ms < ?", now() - days * DAY_MS).affected_rows
end
