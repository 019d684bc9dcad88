-- The procedures of the bank in tests/src/load/bank. Even accounts are keys, and odd ones are databases. An account's state is one number:
-- its balance, plus STEP for each transfer that it has taken part in.
local STEP = 1000000000

local function user_of(account) return "customer-" .. account end
local function key_of(account) return "account/{" .. user_of(account) .. "}" end
local function database_of(account) return { dbname = "bank", user = user_of(account) } end

local function book(account, amount, id)
    kv.incr("receipt/{" .. user_of(account) .. "}/" .. id)
    if account % 2 == 0 then
        return kv.incr(key_of(account), STEP + amount)
    end
    return sql.exec(database_of(account), "UPDATE account SET state = state + ? RETURNING state", STEP + amount).rows[1].state
end

--- Moves an amount between the users of two keys, and returns both states.
---@procedure transfer
function transfer(_from_key, _to_key, from, to, amount, id)
    return { book(from, -amount, id), book(to, amount, id) }
end

--- Like transfer, but looks the receiver up, in a key of yet another user.
---@procedure pay
---@reach cluster
function pay(_from_key, from, payee, amount, id)
    local left = book(from, -amount, id)
    return { left, book(tonumber(kv.get(payee)), amount, id) }
end

-- Scans the accounts in keys, and returns a function that works like kv.get.
local function scanned()
    local values, page, from = {}, nil, nil
    repeat
        page, from = kv.scan("account/", { from = from })
        for _, pair in ipairs(page) do
            values[pair.key] = pair.value
        end
    until from == nil
    return function(key) return values[key] end
end

--- Returns the states of all accounts. It finds those in keys by a scan, or one by one.
---@procedure states
---@read_only
---@reach cluster
function states(_key, accounts, scans)
    local get = scans and scanned() or kv.get
    local found = {}
    for account = 0, accounts - 1 do
        -- A loop that goes on after a missing value finds all other shards' users in one run.
        if account % 2 == 0 then
            found[account + 1] = tonumber(get(key_of(account)) or -1)
        else
            local row = sql.query(database_of(account), "SELECT state FROM account")[1]
            found[account + 1] = row and row.state or -1
        end
    end
    return found
end
