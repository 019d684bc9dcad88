-- Sends one message to each of many followers. Each handler leaves one trace for each delivery.

local function note(follower, handler, text)
    kv.append("{" .. follower .. "}/" .. handler, text)
end

---@procedure post
function post(author, handler, followers, text)
    kv.put("{" .. author .. "}/post/" .. text, text)
    kv.put("{" .. author .. "}/busy", "yes", { ttl_ms = 1500 })
    for number = 1, tonumber(followers) do
        send("follower" .. number, "blog." .. handler, text)
    end
    return "sent"
end

---@procedure plain
---@on message
function plain(follower, text)
    note(follower, "plain", text)
end

---@procedure quote
---@on message
function quote(follower, text, author)
    note(follower, "quote", kv.get("{" .. author .. "}/post/" .. text))
end

--- Its trace is what its scan finds, which includes the writes of earlier deliveries.
---@procedure scan
---@on message
function scan(follower, text)
    local prefix = "{" .. follower .. "}/entries/"
    kv.put(prefix .. text, text, { ttl_ms = 3600 * 1000 })

    local texts = {}
    for _, entry in kv.scan(prefix) do
        table.insert(texts, entry.value)
    end
    kv.put("{" .. follower .. "}/scan", table.concat(texts))
end

---@procedure insert
---@on message
function insert(follower, text)
    local database = { user = follower, dbname = "timeline" }
    sql.exec(database, "CREATE TABLE IF NOT EXISTS posts (text TEXT)")
    sql.exec(database, "INSERT INTO posts VALUES (?)", text)

    local rows = sql.query(database, "SELECT group_concat(text, '') AS texts FROM posts")
    kv.put("{" .. follower .. "}/insert", rows[1].texts)
end

--- Fails for some followers at first, after it has written.
---@procedure flaky
---@on message
function flaky(follower, text, author)
    note(follower, "flaky", text)
    if string.sub(follower, -1) == "7" and kv.get("{" .. author .. "}/busy") then
        error("not now")
    end
end

--- Passes the text on to a third user, who sends it back.
---@procedure relay
---@on message
function relay(follower, text)
    send("friend of " .. follower, "blog.bounce", text)
end

---@procedure bounce
---@on message
function bounce(_friend, text, follower)
    send(follower, "blog.relayed", text)
end

---@procedure relayed
---@on message
function relayed(follower, text)
    note(follower, "relay", text)
end

--- Every fourth run needs a third user, and so a transaction of its own.
---@procedure raffle
---@on message
function raffle(follower, text)
    note(follower, "raffle", text)
    if math.random() < 0.25 then
        kv.incr("winners")
    end
end

--- Always needs a third user. Its trace shows whether it has drawn the same number as last time.
---@procedure draw
---@on message
function draw(follower, text)
    local number = tostring(math.random(1, 1000000000))
    kv.get("winners")

    local last = "{" .. follower .. "}/last draw"
    if kv.get(last) == number then
        note(follower, "draw", "the same number for ")
    end
    kv.put(last, number)
    note(follower, "draw", text)
end
