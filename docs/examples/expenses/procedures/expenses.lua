-- Shared expenses. The key of each call is a group, and each function checks its caller first.

local REMIND_AFTER_MS = 10 * 1000 -- short, so that you can watch it
local CENTS_MAX = 1000000
local MEMBERS_MAX = 20
local WEBHOOKS_MAX = 10000

-- The caller chooses the key. It might be a person's name, or "group-a{group-b}", which has the data of group-b.
local function check_key(group)
    if not group:match("^group%-%l+$") or #group > 26 then
        error("INVALID_ARGUMENT", "a group's key is group- and up to 20 small letters", "BAD_NAME")
    end
end

local function members()
    return sql.query("expenses", "SELECT name, role FROM members ORDER BY name")
end

local function require_member()
    local member = sql.query("expenses", "SELECT name, role FROM members WHERE name = ?", caller().user)[1]
    if not member then
        error("PERMISSION_DENIED", "you are not a member of this group", "NO_MEMBER")
    end
    return member
end

local function require_owner()
    if require_member().role ~= "owner" then
        error("PERMISSION_DENIED", "only the group's owner may do this", "NOT_OWNER")
    end
end

local function balance_of(name)
    local row = sql.query("expenses", "SELECT cents FROM balances WHERE name = ?", name)[1]
    return if row then row.cents else 0
end

local function credit(name, cents)
    sql.exec("expenses", "REPLACE INTO balances (name, cents) VALUES (?, ?)", name, balance_of(name) + cents)
end

local function enqueue_webhook(event)
    local database = { user = "app-webhooks", dbname = "webhooks" }
    sql.exec(database, "INSERT INTO queue (id, body, due_at_ms) VALUES (?, ?, ?)", uuid(), json.encode(event), now())
    if sql.query(database, "SELECT count(*) AS waiting FROM queue")[1].waiting > WEBHOOKS_MAX then
        error("FAILED_PRECONDITION", `{WEBHOOKS_MAX} webhooks are waiting already`, "QUEUE_FULL")
    end
end

--- Creates the group if it is new, with the caller as its owner. Fails unless the caller is a member.
---@procedure open
---@shared
---@key group
function open(group)
    check_key(group)
    sql.exec("expenses", "INSERT INTO members SELECT ?, 'owner' WHERE NOT EXISTS (SELECT 1 FROM members)", caller().user)
    return require_member().role
end

---@procedure invite
---@shared
---@key group
---@param name string
function invite(_group, name)
    require_owner()
    if not name:match("^%l+$") or #name > 20 then
        error("INVALID_ARGUMENT", "a name has up to 20 small letters", "BAD_NAME")
    end
    if #members() >= MEMBERS_MAX then
        error("FAILED_PRECONDITION", `a group has up to {MEMBERS_MAX} members`, "GROUP_FULL")
    end
    return sql.exec("expenses", "INSERT OR IGNORE INTO members VALUES (?, 'member')", name).affected_rows == 1
end

---@procedure remove
---@shared
---@key group
---@param name string
function remove(_group, name)
    require_owner()
    return sql.exec("expenses", "DELETE FROM members WHERE name = ? AND role = 'member'", name).affected_rows == 1
end

--- All that the page shows, from one moment.
---@procedure overview
---@shared
---@read_only
---@key group
function overview(_group)
    require_member()
    return {
        members = members(),
        balances = sql.query("expenses", "SELECT name, cents, reminded FROM balances WHERE cents <> 0 ORDER BY name"),
        latest = sql.query("expenses", "SELECT id, payer, what, cents FROM expenses ORDER BY id DESC LIMIT 20"),
    }
end

--- The caller has paid for all members, and bears the cents that cannot be split. Returns each one's share.
---@procedure add
---@shared
---@reach cluster
---@key group
---@param what string
---@param cents integer
function add(group, what, cents)
    check_key(group)
    local payer = require_member().name
    if #what > 100 or cents < 1 or cents > CENTS_MAX then
        error("INVALID_ARGUMENT", `an expense has up to 100 bytes of text, and 1 to {CENTS_MAX} cents`, "BAD_EXPENSE")
    end

    local everybody = members()
    local share = cents // #everybody
    for _, member in everybody do
        credit(member.name, -share)
    end
    credit(payer, share * #everybody)
    sql.exec("expenses", "INSERT INTO expenses (payer, what, cents) VALUES (?, ?, ?)", payer, what, cents)

    enqueue_webhook({ group = group, payer = payer, what = what, cents = cents })
    timer.set("remind", now() + REMIND_AFTER_MS, "expenses.remind")
    return share
end

--- The debtor has paid the caller back. Only somebody who is owed money can say so.
---@procedure settle
---@shared
---@key group
---@param debtor string
function settle(_group, debtor)
    local creditor = require_member().name
    local cents = math.min(balance_of(creditor), -balance_of(debtor))
    if cents <= 0 then
        error("FAILED_PRECONDITION", `{debtor} owes you nothing`, "NOTHING_OWED")
    end
    credit(debtor, cents)
    credit(creditor, -cents)
    return cents
end

---@procedure remind
---@on timer
function remind(_group)
    sql.exec("expenses", "UPDATE balances SET reminded = 1 WHERE cents < 0")
end
