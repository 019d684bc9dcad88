
--[[
Further functions for test files, which `cirrus test` runs. Libraries cannot use them.
]]

-- ## Types

--- The error that `call` raises if the call fails, and `advance` if a handler fails.
export type CallFailure = {
    --- The reason, such as `PROCEDURE_FAILED`. See docs/reference/errors.md.
    reason: string,
    --- The error message.
    message: string,
    --- The gRPC status code.
    code: string,
    --- The line in the library, if it is known.
    line: number?,
    --- The library that failed, if it is known.
    library: string?,
    --- The function that failed, if it is known.
    ["function"]: string?,
    --- The reason that the procedure passed to `error`.
    procedure_reason: string?,
    --- The error's metadata.
    metadata: { [string]: string },
}

-- ## Functions for tests
-- Only test files, which `cirrus test` runs, have these functions. See docs/procedures/testing.md.

--- Calls "library.function" as a node would. The arguments and the result keep their types. To pass several keys, use a table. If
--- the procedure fails, the function raises a `CallFailure`.
--- ```lua
--- call("shop.add", "cart", 2) --> 2
--- ```
declare function call(procedure: string, key: Text | { Text }, ...any): any

--- Works like `call`, but passes the arguments as text, and returns the result as text.
--- ```lua
--- call_text("shop.add", "cart", "2") --> "2"
--- ```
declare function call_text(procedure: string, key: Text | { Text }, ...Text): string

--- Sets what `caller()` returns in the following calls of this test.
--- ```lua
--- set_caller({ user = "ada" })
--- ```
declare function set_caller(who: Caller & { roles: { string }? }): ()

--- Moves the test's clock forward, runs the timers and messages that become due, and returns the new time. If a handler fails,
--- the function raises the first failure. To expect such a failure, use `expect.error(reason, advance, ms)`.
--- ```lua
--- advance(60000)
--- ```
declare function advance(ms: number): number

--- Assertions for tests.
declare expect: {
    --- Fails the test if the values differ. Tables are compared by their contents.
    --- ```lua
    --- expect.equal(call("shop.add", "cart", 2), 2)
    --- ```
    equal: (actual: any, expected: any, message: string?) -> (),

    --- Calls `run` with the further arguments, and fails the test unless `run` raises an error with this reason. If the reason is
    --- nil, any error passes. Returns the error.
    --- ```lua
    --- expect.error("FUNCTION_NOT_FOUND", call, "shop.missing", "cart")
    --- ```
    error: (reason: string?, run: (...any) -> ...any, ...any) -> any,

    --- Fails the test if the text does not match the Lua pattern.
    --- ```lua
    --- expect.match("order 17", "^order %d+$")
    --- ```
    match: (text: Text, pattern: string, message: string?) -> (),
}
