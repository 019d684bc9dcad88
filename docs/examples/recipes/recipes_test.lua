-- Run with: cirrus test docs/examples/recipes

function test_a_lock_has_one_owner_until_it_is_released()
    local token = call("lock.acquire", "job", "a", 1000)
    expect.error("LOCKED", call, "lock.acquire", "job", "b", 1000)
    expect.error("LOCK_LOST", call, "lock.release", "job", token + 1)
    call("lock.release", "job", token)
    assert(call("lock.acquire", "job", "b", 1000) > token)
end

function test_a_renewal_extends_the_lock_and_keeps_the_token()
    local token = call("lock.acquire", "job", "a", 1000)
    advance(999)
    expect.equal(call("lock.acquire", "job", "a", 1000), token)
    advance(999)
    expect.equal(call("lock.holder", "job"), { owner = "a", token = token })
end

function test_a_late_renewal_gets_a_new_token()
    local token = call("lock.acquire", "job", "a", 1000)
    advance(1000)
    assert(call("lock.acquire", "job", "a", 1000) > token)
end

function test_an_expired_owner_can_neither_write_nor_release()
    local old = call("lock.acquire", "job", "a", 1000)
    advance(1000)
    expect.error("LOCK_LOST", call, "lock.put", { "job", "result" }, old, "from a")

    local new = call("lock.acquire", "job", "b", 1000)
    assert(new > old)
    call("lock.put", { "job", "result" }, new, "from b")
    expect.error("LOCK_LOST", call, "lock.put", { "job", "result" }, old, "from a")
    expect.error("LOCK_LOST", call, "lock.release", "job", old)
    expect.equal(kv.get("result"), "from b")
end

function test_a_leader_stays_until_it_falls_silent()
    local first = call("election.campaign", "mailer", "a", 1000)
    expect.equal(first.leader, "a")
    for _ = 1, 5 do
        advance(600)
        expect.equal(call("election.campaign", "mailer", "b", 1000), first)
        expect.equal(call("election.campaign", "mailer", "a", 1000), first)
    end

    advance(1000)
    local second = call("election.campaign", "mailer", "b", 1000)
    expect.equal(second.leader, "b")
    assert(second.term > first.term)
    expect.equal(call("election.campaign", "mailer", "a", 1000), second)
end

function test_a_leader_can_resign()
    call("lock.release", "mailer", call("election.campaign", "mailer", "a", 1000).term)
    expect.equal(call("election.campaign", "mailer", "b", 1000).leader, "b")
end

local function take()
    return call("rate.take", "bucket", 2, 100)
end

function test_a_bucket_allows_a_burst_and_then_its_rate()
    expect.equal({ take(), take(), take() }, { 0, 0, 100 })
    advance(99)
    expect.equal(take(), 1)
    advance(1)
    expect.equal({ take(), take() }, { 0, 100 })
end

function test_an_idle_bucket_expires_and_saves_up_only_its_burst()
    take()
    advance(10000)
    expect.equal(kv.get("bucket"), nil)
    expect.equal({ take(), take(), take() }, { 0, 0, 100 })
end

function test_a_time_of_zero_is_refused()
    expect.error("INVALID_ARGUMENT", call, "lock.acquire", "job", "a", 0)
    expect.error("INVALID_ARGUMENT", call, "rate.take", "bucket", 2, 0)
    expect.error(nil, call, "names.claim", "name:ada", "a", 0)
end

function test_a_reservation_expires_unless_it_is_confirmed()
    call("names.claim", "name:ada", "a", 1000)
    expect.error("NAME_TAKEN", call, "names.claim", "name:ada", "b")
    advance(1000)

    call("names.claim", "name:ada", "b", 1000)
    call("names.claim", "name:ada", "b")
    call("names.claim", "name:ada", "b", 1000)
    advance(1000)
    expect.error("NAME_TAKEN", call, "names.claim", "name:ada", "a")
end

function test_a_rename_is_all_or_nothing()
    call("names.claim", "name:ada", "a")
    call("names.claim", "name:bob", "b")
    expect.error("NAME_TAKEN", call, "names.rename", { "name:ada", "name:bob" }, "a")
    expect.error("NOT_OWNER", call, "names.rename", { "name:ada", "name:eve" }, "b")
    expect.equal(kv.get("name:ada"), "a")

    call("names.rename", { "name:ada", "name:eve" }, "a")
    expect.equal(kv.get("name:ada"), nil)
    expect.equal(kv.get("name:eve"), "a")
end
