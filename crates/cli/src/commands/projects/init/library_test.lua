-- Each test begins with empty databases. Every deploy runs them, and so does `cirrus test .`.

function test_a_note_is_listed()
    call("PROJECT.add", "ada", "hello")
    expect.equal(call("PROJECT.list", "ada"), { { id = 1, text = "hello" } })
end

function test_an_end_user_reaches_only_her_own_notes()
    set_caller({ user = "ada", roles = { "PROJECT-user" } })
    expect.equal(#call("PROJECT.list", "ada"), 0)
    expect.error("PERMISSION_DENIED", call, "PROJECT.list", "bob")
end

function test_old_notes_are_deleted()
    call("PROJECT.add", "ada", "old")
    advance(8 * 24 * 60 * 60 * 1000)
    call("PROJECT.add", "ada", "new")
    expect.equal(call("PROJECT.delete_old", "ada", 7), 1)
end
