-- Run with: cirrus test docs/examples/microblog
-- In these tests, the account `ada` has the handle @ada, and a session with the digest SESSION.

local SESSION = "digest"
local MINUTE_MS = 60 * 1000
local DAY_MS = 24 * 60 * MINUTE_MS
local FOLLOWS_MAX = 500

local function join(...)
    for _, account in { ... } do
        call("accounts.register", { account, "@" .. account }, "hash")
        call("accounts.finish_login", account, SESSION)
    end
end

local function follow(reader, author)
    call("follows.follow", { reader, author }, SESSION)
end

local function publish(author, text)
    call("posts.publish", author, SESSION, text)
end

--- Returns the texts on a page of two posts, and the cursor.
local function read(reader, cursor)
    local page = call("posts.timeline", reader, SESSION, 2, cursor)
    local texts = {}
    for _, post in page.posts do
        table.insert(texts, post.text)
    end
    return texts, page.cursor
end

local function expect_no_trace_of(account)
    for _, pair in (kv.scan("")) do
        assert(not pair.key:find(account, 1, true), pair.key)
    end
end

function test_a_handle_has_one_owner()
    join("ada")
    expect.error("HANDLE_TAKEN", call, "accounts.register", { "eve", "@ada" }, "hash")
    expect.error("ID_TAKEN", call, "accounts.register", { "ada", "@eve" }, "hash")
    for _, handle in { "eve", "@", "@Ada", "@{ada}", "@" .. string.rep("a", 21) } do
        expect.error("BAD_HANDLE", call, "accounts.register", { "eve", handle }, "hash")
    end
    expect.equal(call("accounts.find", "@ada"), "ada")
    expect.error("NO_ACCOUNT", call, "accounts.find", "@eve")
    expect.error("NO_ACCOUNT", call, "accounts.find", "password-hash/{ada}")
end

function test_five_failed_logins_lock_the_account_for_a_while()
    join("ada")
    for _ = 1, 5 do
        expect.equal(call("accounts.begin_login", "ada"), "hash")
    end
    expect.error("TOO_MANY_ATTEMPTS", call, "accounts.begin_login", "ada")
    advance(15 * MINUTE_MS)
    expect.equal(call("accounts.begin_login", "ada"), "hash")
end

function test_successful_logins_do_not_count()
    join("ada")
    for _ = 1, 6 do
        call("accounts.begin_login", "ada")
        call("accounts.finish_login", "ada", SESSION)
    end
end

function test_a_session_ends_at_logout_or_after_30_days()
    join("ada", "bob")
    expect.error("NO_SESSION", call, "posts.publish", "ada", "guessed", "Hello")
    call("accounts.log_out", "bob", SESSION)
    expect.error("NO_SESSION", publish, "bob", "Hello")

    advance(29 * DAY_MS)
    publish("ada", "Hello")
    advance(DAY_MS)
    expect.error("NO_SESSION", publish, "ada", "Hello")
end

function test_a_post_has_1_to_280_characters()
    join("ada")
    publish("ada", string.rep("é", 280))
    for _, text in { "", string.rep("a", 281), "\xff" } do
        expect.error("BAD_TEXT", publish, "ada", text)
    end
end

function test_a_post_reaches_only_those_who_still_follow()
    join("ada", "bob", "cat", "eve")
    follow("bob", "ada")
    follow("cat", "ada")
    publish("ada", "Hello")
    call("follows.unfollow", { "cat", "ada" }, SESSION)
    advance(0)

    expect.equal(read("ada"), { "Hello" })
    expect.equal(read("bob"), { "Hello" })
    expect.equal(read("cat"), {})
    expect.equal(read("eve"), {})
end

function test_new_posts_do_not_shift_the_older_pages()
    join("ada")
    for _, text in { "one", "two", "three" } do
        publish("ada", text)
    end
    local texts, cursor = read("ada")
    expect.equal(texts, { "three", "two" })

    publish("ada", "four")
    texts, cursor = read("ada", cursor)
    expect.equal(texts, { "one" })
    expect.equal(cursor, nil)
end

function test_the_most_popular_account_can_post_and_be_deleted()
    join("ada", "eve")
    -- Writing the keys is much quicker than 1,000 calls.
    for number = 1, FOLLOWS_MAX do
        for _, kind in { "followers", "following" } do
            kv.put(string.format("%s/{ada}/fan%d", kind, number), "")
            kv.put(string.format("%s/{fan%d}/ada", kind, number), "")
        end
    end
    expect.error("TOO_MANY_FOLLOWERS", follow, "eve", "ada")
    expect.error("TOO_MANY_FOLLOWS", follow, "ada", "eve")

    publish("ada", "Hello")
    advance(0)
    expect.equal(kv.count("timeline/"), 1 + FOLLOWS_MAX)

    call("accounts.delete", "ada", SESSION)
    expect.equal(kv.count("followers/") + kv.count("following/"), 0)
end

function test_a_deleted_account_leaves_no_keys_and_frees_its_handle()
    join("ada", "bob")
    follow("ada", "bob")
    follow("bob", "ada")
    publish("ada", "Goodbye")
    advance(0)
    publish("bob", "On its way")

    call("accounts.delete", "ada", SESSION)
    expect.error("NO_SESSION", publish, "ada", "Still here")
    expect.error("NO_ACCOUNT", call, "accounts.finish_login", "ada", SESSION)
    expect.error("NO_ACCOUNT", follow, "bob", "ada")
    expect.equal(read("bob"), { "On its way" })

    advance(MINUTE_MS)
    expect_no_trace_of("ada")
    call("accounts.register", { "newcomer", "@ada" }, "hash")
end

function test_the_backfill_changes_only_accounts_and_can_be_repeated()
    join("ada")
    for _, user in { "ada", "ada", "stranger" } do
        call("backfills.award_badge", user, "founder")
    end
    expect.equal(call("accounts.profile", "ada").badges, { "founder" })
    expect_no_trace_of("stranger")
end
