local function as(user, name, ...)
    set_caller({ user = user })
    return call("expenses." .. name, "group-trip", ...)
end

local function as_worker(name, ...)
    set_caller({ account = "worker" })
    return call("webhooks." .. name, "app-webhooks", ...)
end

local function share_a_lunch()
    as("ada", "open")
    as("ada", "invite", "bob")
    as("ada", "invite", "cy")
    as("ada", "add", "Lunch", 3001)
end

function test_each_member_owes_a_share_and_is_reminded()
    share_a_lunch()
    advance(10 * 1000)
    expect.equal(as("bob", "overview").balances, {
        { name = "ada", cents = 2000, reminded = 0 },
        { name = "bob", cents = -1000, reminded = 1 },
        { name = "cy", cents = -1000, reminded = 1 },
    })
end

function test_only_the_one_who_is_owed_can_settle()
    share_a_lunch()
    expect.error("NOTHING_OWED", as, "cy", "settle", "bob")
    expect.equal(as("ada", "settle", "bob"), 1000)
end

function test_only_the_owner_decides_who_is_a_member()
    share_a_lunch()
    expect.error("NOT_OWNER", as, "bob", "invite", "eve")
    expect.error("NOT_OWNER", as, "bob", "remove", "cy")
    as("ada", "remove", "bob")
    for _, stranger in { "bob", "eve" } do
        expect.error("NO_MEMBER", as, stranger, "open")
        expect.error("NO_MEMBER", as, stranger, "overview")
        expect.error("NO_MEMBER", as, stranger, "add", "Caviar", 9000)
        expect.error("NO_MEMBER", as, stranger, "settle", "cy")
    end
end

function test_only_a_group_can_be_the_key()
    share_a_lunch()
    expect.error("BAD_NAME", call, "expenses.open", "bob")
    expect.error("BAD_NAME", call, "expenses.add", "group-other{group-trip}", "Lunch", 3000)
end

function test_a_webhook_returns_ever_later_until_it_is_acknowledged()
    expect.equal(as_worker("claim"), {})
    share_a_lunch()
    local webhook = as_worker("claim")[1]
    expect.equal(json.decode(webhook.body), { group = "group-trip", payer = "ada", what = "Lunch", cents = 3001 })
    for _, pause_ms in { 10000, 20000, 40000 } do
        advance(pause_ms - 1)
        expect.equal(as_worker("claim"), {})
        advance(1)
        expect.equal(as_worker("claim")[1].id, webhook.id)
    end
    as_worker("acknowledge", webhook.id)
    advance(60 * 60 * 1000)
    expect.equal(as_worker("claim"), {})
end

function test_no_expense_is_stored_without_its_webhook()
    share_a_lunch()
    sql.exec({ user = "app-webhooks", dbname = "webhooks" }, [[
        WITH numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 9999)
        INSERT INTO queue (id, body, due_at_ms) SELECT n, '{}', 0 FROM numbers]])
    expect.error("QUEUE_FULL", as, "ada", "add", "Taxi", 900)
    expect.equal(#as("ada", "overview").latest, 1)
end
