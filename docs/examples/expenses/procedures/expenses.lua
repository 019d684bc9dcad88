-- Shared expenses. A page may call these with its own user's key, and may do nothing else.

-- Short, so that you can watch it.
local REMIND_AFTER_MS = 10 * 1000
local CENTS_MAX = 1000000

local function database(user)
    return { user = user, dbname = "expenses" }
end

-- A token for ada also allows keys such as "x{ada}", so even the caller's name is checked.
local function check_members(user, friend)
    for _, name in { user, friend } do
        if not name:match("^%l+$") or not kv.get("{" .. name .. "}.member") then
            error("NOT_FOUND", name .. " has not signed in yet", "NO_MEMBER")
        end
    end
    if user == friend then
        error("INVALID_ARGUMENT", "choose somebody else", "SAME_USER")
    end
end

local function owed(user, friend)
    return sql.query(database(user), "SELECT sum(cents) AS cents FROM entries WHERE friend = ?", friend)[1].cents or 0
end

-- Both rows are written, or neither is, whichever shards the two users are in.
local function book(user, friend, what, cents)
    local insert = "INSERT INTO entries (friend, what, cents, at_ms) VALUES (?, ?, ?, ?)"
    sql.exec(database(user), insert, friend, what, cents, now())
    sql.exec(database(friend), insert, user, what, -cents, now())
end

--- What each friend owes the user.
---@procedure balances
---@key user
---@read_only
function balances(user)
    local query = "SELECT friend, sum(cents) AS cents, friend IN reminders AS reminded FROM entries GROUP BY friend HAVING sum(cents)"
    return sql.query(database(user), query)
end

--- The user's newest entries.
---@procedure latest
---@key user
---@read_only
function latest(user)
    return sql.query(database(user), "SELECT id, friend, what, cents FROM entries ORDER BY id DESC LIMIT 20")
end

--- The user has paid for both, so the friend owes half.
---@procedure add
---@key user
---@param friend string
---@param what string
---@param cents integer
---@reach cluster
function add(user, friend, what, cents)
    check_members(user, friend)
    if #what > 100 or cents < 2 or cents > CENTS_MAX then
        error("INVALID_ARGUMENT", "an expense has up to 100 bytes of text, and 2 to " .. CENTS_MAX .. " cents", "BAD_EXPENSE")
    end
    book(user, friend, what, cents // 2)
    timer.set("remind " .. friend, now() + REMIND_AFTER_MS, "expenses.remind", friend)
    log.info(user, "shares an expense with", friend)
    return owed(user, friend)
end

--- The friend has paid the user back. Only the one who is owed can say so.
---@procedure settle
---@key user
---@param friend string
---@reach cluster
function settle(user, friend)
    check_members(user, friend)
    local cents = owed(user, friend)
    if cents <= 0 then
        error("FAILED_PRECONDITION", friend .. " owes you nothing", "NOTHING_OWED")
    end
    book(user, friend, "Paid back", -cents)
    sql.exec(database(friend), "DELETE FROM reminders WHERE friend = ?", user)
    timer.cancel("remind " .. friend)
    return cents
end

---@procedure remind
---@on timer
---@reach cluster
function remind(user, friend)
    if owed(user, friend) > 0 then
        sql.exec(database(friend), "INSERT OR IGNORE INTO reminders VALUES (?)", user)
    end
end
