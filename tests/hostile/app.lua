-- Ordinary procedures for data.py. Like most applications, they do not check their input.

local function distinct(values)
    local seen = {}
    local count = 0
    for _, value in values do
        if not seen[value] then
            seen[value] = true
            count += 1
        end
    end
    return count
end

local actions = {}

function actions.decode(text)
    return json.decode(text)
end

function actions.encode(text)
    return #json.encode(json.decode(text))
end

function actions.split(text)
    return distinct(text:split(","))
end

function actions.numbers(text)
    local numbers = {}
    for word in text:gmatch("[^,]+") do
        table.insert(numbers, tonumber(word) or 0)
    end
    return distinct(numbers)
end

function actions.sort(text)
    local words = text:split(",")
    table.sort(words)
    return words
end

function actions.trim(text)
    return text:match("^%s*(.-)%s*$")
end

function actions.find(text, term)
    return (text:find(term, 1, true))
end

function actions.match(text, term)
    return (text:gsub(term, "<b>%0</b>"))
end

local QUERIES = {
    like = "SELECT count(*) AS n FROM notes WHERE body LIKE ?",
    glob = "SELECT count(*) AS n FROM notes WHERE body GLOB ?",
    replace = "SELECT replace(body, ?1, '<b>' || ?1 || '</b>') AS marked FROM notes",
    order = "SELECT body FROM notes WHERE body <> ? ORDER BY body COLLATE RTRIM LIMIT 10",
    tree = "SELECT count(DISTINCT fullkey) AS n FROM json_tree((SELECT group_concat(body, '') FROM notes)) WHERE atom IS NOT ?",
    patch = "SELECT json_patch(body, body) AS merged FROM notes WHERE json_valid(body) AND body <> ?",
}

local function prefix(workspace)
    return "{" .. workspace .. "}.part."
end

local function document(workspace)
    local parts = {}
    for number = 1, tonumber(kv.get(workspace) or 0) do
        parts[number] = kv.get(prefix(workspace) .. number)
    end
    return table.concat(parts)
end

---@procedure echo
---@read_only
---@key user
function echo(_user, value)
    return value
end

---@procedure process
---@key user
function process(user, action, text, term)
    kv.incr(user)
    return actions[action](text, term)
end

---@procedure clear
---@shared
---@key workspace
function clear(workspace)
    kv.delete(workspace)
    kv.delete_range(prefix(workspace))
    sql.exec("notes", { "CREATE TABLE IF NOT EXISTS notes (body TEXT)", "DELETE FROM notes" })
end

---@procedure store
---@shared
---@key workspace
function store(workspace, part)
    kv.put(prefix(workspace) .. kv.incr(workspace), part)
    sql.exec("notes", "INSERT INTO notes VALUES (?)", part)
end

---@procedure read
---@shared
---@read_only
---@key workspace
function read(workspace, action, term)
    if QUERIES[action] then
        return sql.query("notes", QUERIES[action], term)
    end
    return actions[action](document(workspace), term)
end

--- Like `read`, but holds the shard.
---@procedure visit
---@shared
---@key workspace
function visit(workspace, action, term)
    kv.incr("{" .. workspace .. "}.visits")
    return read(workspace, action, term)
end
