local function share_a_lunch()
    kv.put("{ada}.member", "yes")
    kv.put("{bob}.member", "yes")
    expect.equal(call("expenses.add", "ada", "bob", "Lunch", 3000), 1500)
end

local function of_bob(statement)
    return sql.query({ user = "bob", dbname = "expenses" }, statement)
end

function test_a_friend_owes_half_and_is_reminded()
    share_a_lunch()
    expect.equal(of_bob("SELECT cents FROM entries"), { { cents = -1500 } })
    advance(10 * 1000)
    expect.equal(of_bob("SELECT friend FROM reminders"), { { friend = "ada" } })
    expect.equal(call("expenses.balances", "bob"), { { friend = "ada", cents = -1500, reminded = 1 } })
end

function test_only_the_one_who_is_owed_can_settle()
    share_a_lunch()
    expect.error("NOTHING_OWED", call, "expenses.settle", "bob", "ada")
    expect.equal(call("expenses.settle", "ada", "bob"), 1500)
    advance(10 * 1000)
    expect.equal(#of_bob("SELECT friend FROM reminders"), 0)
end

function test_nobody_books_under_a_made_up_name()
    share_a_lunch()
    expect.error("NO_MEMBER", call, "expenses.add", "eve{ada}", "bob", "Lunch", 3000)
end
