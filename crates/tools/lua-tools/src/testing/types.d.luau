
--[[
Further functions for test files, which `cirrus test` runs. Libraries cannot use them.
]]

--- The error that `call` raises if the call fails, and `advance` if a handler fails.
export type CallFailure = {
    --- For example PROCEDURE_FAILED. docs/reference/errors.md lists all reasons.
    reason: string,
    message: string,
    --- The gRPC status code.
    code: string,
    --- The line in the library, if it is known.
    line: number?,
    library: string?,
    ["function"]: string?,
    --- The reason that the procedure passed to `error`.
    procedure_reason: string?,
    metadata: { [string]: string },
}

--- Calls "library.function" as a server does, with types for arguments and result. Several keys can be passed as a table.
declare function call(procedure: string, key: Text | { Text }, ...any): any
--- Like `call`, but untyped: the arguments and the result are text.
declare function call_text(procedure: string, key: Text | { Text }, ...Text): string
--- Sets what `caller()` returns in the next calls of this test.
declare function set_caller(who: Caller & { roles: { string }? }): ()
--- Moves the clock forward, runs the timers and messages that fall due, and returns the new time.
--- Raises the first failure of a handler. If the test intends that failure, use `expect.error(reason, advance, ms)`.
declare function advance(ms: number): number

declare expect: {
    --- Fails the test if the values differ.
    equal: (actual: any, expected: any, message: string?) -> (),
    --- Fails the test unless the function raises an error with this reason, or any error if the reason is nil. Returns the error.
    error: (reason: string?, run: (...any) -> ...any, ...any) -> any,
    --- Fails the test if the text does not match the pattern.
    match: (text: Text, pattern: string, message: string?) -> (),
}
