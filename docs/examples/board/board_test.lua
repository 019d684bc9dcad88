function test_only_members_read_and_write()
    call("board.create", "ws-acme", "ada")
    set_caller({ user = "ada" })
    call("board.invite", "ws-acme", "bob")

    set_caller({ user = "bob" })
    call("board.post", "ws-acme", "Hello")
    expect.equal(call("board.newest", "ws-acme"), { { id = 1, author = "bob", text = "Hello" } })
    expect.error("NOT_OWNER", call, "board.invite", "ws-acme", "eve")

    for _, stranger in { { user = "eve" }, {} } do
        set_caller(stranger)
        expect.error("NO_MEMBER", call, "board.newest", "ws-acme")
        expect.error("NO_MEMBER", call, "board.post", "ws-acme", "Buy now")
    end
end
