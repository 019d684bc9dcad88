-- The bank whose customers are restored. Each customer has two pockets with money: keys, and a
-- database. Each change of a pocket adds a booking to it, which names the customer's previous one.
-- Each booking also leaves a receipt in the customer's collection.
local OPENING_BALANCE = 1000
-- A page of a database holds only a few bookings.
local MEMO = string.rep("x", 900)
local TYPES = { "list", "set", "zset", "hash", "stream" }
-- With these, a collection has pages from the start.
local BLANK_RECEIPTS = 3

local function key_of(customer, name) return "{" .. customer .. "}." .. name end
local function database_of(customer) return { user = customer, dbname = "savings" } end

-- A list of timers and messages shows their keys, and so which payments wait.
local function payment_key(customer, payment) return key_of(customer, "payment." .. payment.number) end

-- Names end with a digit, so each of the five traders has another type.
local function type_of(customer) return TYPES[tonumber(string.sub(customer, -1)) % #TYPES + 1] end

local function add_receipt(customer, number, id)
    local kind = type_of(customer)
    local key = key_of(customer, "receipts")
    local receipt = string.format("%06d %s %s", number, id, MEMO)
    if kind == "list" then
        redis.call("RPUSH", key, receipt)
    elseif kind == "set" then
        redis.call("SADD", key, receipt)
        -- Replaces all pages, so that restores bring back some that were to be swept.
        redis.call("SUNIONSTORE", key, key)
    elseif kind == "zset" then
        redis.call("ZADD", key, number, receipt)
    elseif kind == "hash" then
        redis.call("HSET", key, number, receipt)
    else
        redis.call("XADD", key, number, "receipt", receipt)
    end
end

-- Returns the ids on all receipts, in the order of their numbers.
local function read_receipts(customer)
    local kind = type_of(customer)
    local key = key_of(customer, "receipts")
    local receipts = {}
    if kind == "list" then
        receipts = redis.call("LRANGE", key, 0, -1)
    elseif kind == "set" then
        receipts = redis.call("SMEMBERS", key)
    elseif kind == "zset" then
        receipts = redis.call("ZRANGE", key, 0, -1)
    elseif kind == "hash" then
        receipts = redis.call("HVALS", key)
    else
        for _, entry in ipairs(redis.call("XRANGE", key, "-", "+")) do
            table.insert(receipts, entry[2][2])
        end
    end
    table.sort(receipts)

    local ids = json.array({})
    for _, receipt in ipairs(receipts) do
        table.insert(ids, string.match(receipt, " (%w+) "))
    end
    return ids
end

local function book(customer, payment, amount)
    local last = json.decode(kv.get(key_of(customer, "last")))
    local booking = {
        position = last.position + 1,
        id = string.sub(uuid(), 1, 8),
        previous_id = last.id,
        at_ms = now(),
        payment = payment,
        amount = amount,
    }
    kv.put(key_of(customer, "last"), json.encode({ position = booking.position, id = booking.id }))
    add_receipt(customer, BLANK_RECEIPTS + booking.position, booking.id)

    if payment.pocket == "keys" then
        kv.put(key_of(customer, "booking." .. booking.position), json.encode(booking))
        kv.incr(key_of(customer, "balance"), amount)
    else
        sql.exec(database_of(customer), {
            { "INSERT INTO bookings VALUES (?, ?, ?)", booking.id, json.encode(booking), MEMO },
            { "UPDATE account SET balance = balance + ?", amount },
        })
    end
end

--- Changes nothing if the account is open.
---@procedure open
function open(customer)
    if not kv.put(key_of(customer, "balance"), OPENING_BALANCE, { if_absent = true }) then
        return
    end
    kv.put(key_of(customer, "last"), json.encode({ position = 0, id = "" }))
    for number = 1, BLANK_RECEIPTS do
        add_receipt(customer, number, "blank")
    end
    sql.exec(database_of(customer), {
        "CREATE TABLE bookings (id TEXT UNIQUE, booking TEXT, memo TEXT)",
        "CREATE TABLE account (balance INTEGER)",
        { "INSERT INTO account VALUES (?)", OPENING_BALANCE },
    })
end

--- Takes the money from the payer, and sends it on its route.
---@procedure pay
---@reach cluster
function pay(_key, text)
    local payment = json.decode(text)
    book(payment.payer, payment, -payment.amount)

    local due_ms = now() + payment.delay_ms
    if payment.route == "direct" then
        book(payment.payee, payment, payment.amount)
    elseif payment.route == "message" then
        send(payment_key(payment.payee, payment), "savings.receive", { payment = payment, due_ms = due_ms })
    elseif payment.route == "timer" then
        timer.set(tostring(payment.number), due_ms, "savings.settle", payment)
    else
        timer.set(tostring(payment.number), due_ms, "savings.forward", payment)
    end
end

--- Returns the money to the payer, if it still waits in a timer.
---@procedure cancel
function cancel(_key, text)
    local payment = json.decode(text)
    if timer.cancel(tostring(payment.number)) then
        book(payment.payer, payment, payment.amount)
    end
end

--- Of the payer's data, this only deletes the timer.
---@procedure settle
---@on timer
---@reach cluster
function settle(_key, payment)
    book(payment.payee, payment, payment.amount)
end

--- Changes no key and no database.
---@procedure forward
---@on timer
function forward(_key, payment)
    send(payment_key(payment.payee, payment), "savings.receive", { payment = payment, due_ms = 0 })
end

--- Fails until the message is due, which keeps it and the later ones on their way.
---@procedure receive
---@on message
function receive(_key, message)
    if now() < message.due_ms then
        error("the message is early")
    end
    book(message.payment.payee, message.payment, message.payment.amount)
end

--- Returns all that a customer's keys, database and collection hold, as JSON.
---@procedure statement
---@read_only
function statement(customer)
    local in_keys = json.array({})
    local pairs_of_bookings = kv.scan(key_of(customer, "booking."))
    for _, pair in ipairs(pairs_of_bookings) do
        table.insert(in_keys, json.decode(pair.value))
    end

    local in_database = json.array({})
    for _, row in ipairs(sql.query(database_of(customer), "SELECT booking FROM bookings")) do
        table.insert(in_database, json.decode(row.booking))
    end

    local account = sql.query(database_of(customer), "SELECT balance FROM account")[1]
    return json.encode({
        last = json.decode(kv.get(key_of(customer, "last"))),
        keys = { balance = tonumber(kv.get(key_of(customer, "balance"))), bookings = in_keys },
        database = { balance = account.balance, bookings = in_database },
        receipts = read_receipts(customer),
    })
end
