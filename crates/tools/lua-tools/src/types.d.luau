--[[
The types and functions that Cirrus adds to Luau, for editors: https://github.com/JohnnyMorganz/luau-lsp reads this file.
docs/reference/lua-reference.md explains each function.
]]

--- Functions that expect a string also accept a number.
export type Text = string | number

--- A 64-bit number. Beyond 2^53, where a Lua number is not exact, it is text.
export type Exact = number | string

export type PutOptions = {
    --- The value expires after this many milliseconds. Without it, the value never expires.
    ttl_ms: number?,
    --- A 32-bit number that is stored with the value.
    flags: number?,
    --- Store only if the value has this version. 0: only if there is no value.
    if_version: Exact?,
    --- Store only if there is no value.
    if_absent: boolean?,
    --- Keep the expiry of the old value. `ttl_ms` then applies only if there is no value.
    keep_ttl: boolean?,
    --- Return the old value as a second result.
    return_previous: boolean?,
}

export type CasOptions = {
    --- The value expires after this many milliseconds. Without it, the value never expires.
    ttl_ms: number?,
    --- A 32-bit number that is stored with the value.
    flags: number?,
}

export type ScanOptions = {
    --- The end of the range, exclusive. Without it, the scan returns the keys that begin with the prefix.
    stop: Text?,
    --- The key at which to continue: the second result of an earlier scan.
    cursor: Text?,
    --- The name of `cursor` in version 0.3.
    from: Text?,
    --- Return the pairs in descending order.
    reverse: boolean?,
    --- Maximum number of pairs.
    limit: number?,
}

export type DeleteRangeOptions = {
    --- The end of the range, exclusive. Without it, the keys that begin with the prefix are deleted.
    stop: Text?,
    --- Maximum number of keys. Without it, the whole range is deleted.
    limit: number?,
    --- The key at which to continue: the second result of an earlier deletion.
    cursor: Text?,
    --- Confirms that the prefix is empty on purpose.
    all: boolean?,
}

export type Pair = { key: string, value: string }

--- A database. By default, `user` is the hash tag of the call's key, or the whole key if it has no hash tag, and `dbfile` is 0.
export type SqlDatabase = { dbname: Text, dbfile: number?, user: Text? }

--- A statement with its parameters, for example `{ "SELECT ?", 1 }`.
export type SqlStatement = string | { any }

--- The values of a row by column name. NULL is nil.
export type SqlRow = { [string]: any }

export type SqlResult = {
    --- Number of rows that an INSERT, UPDATE or DELETE changed.
    affected_rows: number,
    --- The row id of the last INSERT, or 0 if there was none.
    last_insert_rowid: number,
    --- The rows that a SELECT or RETURNING returned.
    rows: { SqlRow },
}

--- The gRPC status codes that a procedure may choose.
export type StatusCode =
    "INVALID_ARGUMENT"
    | "NOT_FOUND"
    | "ALREADY_EXISTS"
    | "PERMISSION_DENIED"
    | "RESOURCE_EXHAUSTED"
    | "FAILED_PRECONDITION"
    | "ABORTED"
    | "OUT_OF_RANGE"
    | "UNIMPLEMENTED"
    | "UNAUTHENTICATED"

--- Reads and writes keys, in any shard.
declare kv: {
    --- Returns the value, or nil if there is none.
    get: (key: Text) -> string?,
    --- Returns true if the value was stored, and false if a condition did not hold.
    put: (key: Text, value: Text, options: PutOptions?) -> (boolean, string?),
    --- Stores `value` if the current value is `expected`, or if `expected` is nil and there is no value. Returns whether it was
    --- stored.
    cas: (key: Text, expected: any, value: Text, options: CasOptions?) -> boolean,
    --- Appends to the value, and returns its new size in bytes. Expiry and flags do not change.
    append: (key: Text, tail: Text) -> number,
    --- Returns the version of the value, or 0 if there is none.
    version: (key: Text) -> Exact,
    --- Returns the number of milliseconds until the value expires, -1 if it never expires, or nil if there is no value.
    ttl: (key: Text) -> Exact?,
    --- Removes the value. Returns whether there was one.
    delete: (key: Text, options: { return_previous: boolean? }?) -> (boolean, string?),
    --- Has all of a user's keys, databases, timers and messages deleted, soon after this call has committed.
    delete_user: (user: Text) -> (),
    --- Adds to the value, and returns the sum, exact in 64 bits. `ttl_ms` applies if there was no value.
    incr: (key: Text, delta: Exact?, options: { ttl_ms: number? }?) -> Exact,
    --- Returns pairs in the byte order of their keys, and the key to pass as `from` to continue, or nil at the end.
    scan: (prefix: Text, options: ScanOptions?) -> ({ Pair }, string?),
    --- Returns the number of keys with the prefix, or in the range up to `stop`.
    count: (prefix: Text, options: { stop: Text? }?) -> number,
    --- Returns the number of deleted keys, and a cursor if `limit` has left keys behind.
    delete_range: (prefix: Text, options: DeleteRangeOptions?) -> (number, string?),
    --- Returns a table from each key that has a value to that value.
    get_many: (keys: { any }) -> { [any]: string? },
    --- Sets the TTL, and keeps the value. Returns false if there is no value, or if the condition did not hold.
    expire: (key: Text, ttl_ms: number, options: { if_version: Exact? }?) -> boolean,
    --- Removes the TTL. Returns false if there is no value, or if the condition did not hold.
    persist: (key: Text, options: { if_version: Exact? }?) -> boolean,
}

--- Reads and writes SQLite databases, in any shard.
declare sql: {
    --- Runs a statement, and returns what it changed. Its parameters are values for `?`, or one table for `:name`. For a list of
    --- statements, which take effect together or not at all, it returns the list of their results.
    exec: (database: Text | SqlDatabase, statement: string | { SqlStatement }, ...any) -> any,
    --- Returns the rows of a statement that only reads. For a list of statements, it returns the list of their rows.
    query: (database: Text | SqlDatabase, statement: string | { SqlStatement }, ...any) -> any,
    --- Converts bytes to a buffer, which is bound as a blob.
    blob: (bytes: Text) -> buffer,
}

--- Lists, hashes, sets, sorted sets and streams.
declare redis: {
    --- Runs one of Redis's commands in the call's transaction. A missing value is `false`.
    call: (command: string, ...(string | number)) -> any,
}

--- Timers of the call's user. They are stored with the call's other writes.
declare timer: {
    --- Calls `procedure(key, value, name)` once, at this time in milliseconds since 1970. Replaces a timer with the same name.
    set: (name: Text, at_ms: number, procedure: string, value: any?) -> (),
    --- Deletes a timer. Returns whether there was one.
    cancel: (name: Text) -> boolean,
}

--- Calls `procedure(key, value, sender)` once, after this call has succeeded. The procedure must be declared `@on message`.
declare function send(key: Text, procedure: string, value: any?): ()

--- Who has sent a call, as the node has verified it.
export type Caller = {
    account: string?,
    --- The end user: the subject of a JWT, or the user of an account's token for one user.
    user: string?,
    --- The claims of a JWT.
    claims: { [string]: any }?,
}

--- Returns who has sent the call, or nil for a timer, a message or a schedule.
declare function caller(): Caller?

--- Returns the shard's time in milliseconds since 1970. It never goes backwards.
declare function now(): number

--- Returns a random UUID, version 4.
declare function uuid(): string

--- Writes lines to the log.
declare log: {
    debug: (...any) -> (),
    info: (...any) -> (),
    warn: (...any) -> (),
    error: (...any) -> (),
} & ((...any) -> ())

--- Works like Luau's `error`. With a status code, a message and optionally a reason in UPPER_SNAKE_CASE, it sends these to the
--- caller.
declare error: (<T>(message: T, level: number?) -> never) & ((code: StatusCode, message: string, reason: string?) -> never)

declare json: {
    --- Returns the JSON text. The fields of an object are in byte order.
    encode: (value: any) -> string,
    --- Parses JSON text, and returns its value.
    decode: (text: Text) -> any,
    --- Marks a table as an array, so that it is encoded as `[]` if it is empty.
    array: <T>(table: T) -> T,
    --- Represents null when encoding and decoding.
    null: any,
}

declare crypto: {
    sha256: (data: Text) -> string,
    sha512: (data: Text) -> string,
    sha1: (data: Text) -> string,
    md5: (data: Text) -> string,
    hmac_sha256: (key: Text, data: Text) -> string,
    crc32: (data: Text) -> number,
    base64_encode: (data: Text) -> string,
    base64_decode: (text: Text) -> string,
    hex_encode: (data: Text) -> string,
    hex_decode: (text: Text) -> string,
}

-- Tokyo Tyrant's functions.

declare function _get(key: Text): string?
declare function _put(key: Text, value: Text): boolean
declare function _putkeep(key: Text, value: Text): boolean
declare function _putcat(key: Text, value: Text): boolean
declare function _out(key: Text): boolean
declare function _vsiz(key: Text): number
declare function _addint(key: Text, addend: Text): number?
declare function _adddouble(key: Text, addend: Text): number?
declare function _fwmkeys(prefix: Text, max: Text?): { string }
declare function _iterinit(): boolean
declare function _iternext(): string?
declare function _foreach(visit: (key: string, value: string) -> any): boolean
declare function _mapreduce(mapper: (key: string, value: string, emit: (key: Text, value: Text) -> boolean) -> any, reducer: (key: string, values: { string }) -> any, keys: ({ Text } | Text)?): boolean
declare function _rnum(): number
declare function _size(): number
declare function _vanish(): boolean
declare function _misc(name: Text, ...any): { string }?

declare function _stashput(key: Text, value: Text): boolean
declare function _stashputkeep(key: Text, value: Text): boolean
declare function _stashputcat(key: Text, value: Text): boolean
declare function _stashget(key: Text): string?
declare function _stashout(key: Text): boolean
declare function _stashvanish(): boolean
declare function _stashforeach(visit: (key: string, value: string) -> any): boolean

declare function _pack(format: Text, ...any): string
declare function _unpack(format: Text, data: Text): { number }
declare function _split(text: Text, delimiters: Text?): { string }
declare function _codec(mode: Text, data: Text): string?
declare function _hash(mode: Text, data: Text): (string | number)?
declare function _bit(mode: Text, number: Text, other: Text?): number
declare function _strstr(text: Text, pattern: Text, replacement: Text?): any
declare function _regex(text: Text, pattern: Text, replacement: Text?): any
declare function _ucs(data: any): any
declare function _dist(a: Text, b: Text, utf: any?): number
declare function _isect(...any): { string }
declare function _union(...any): { string }

declare function _time(): number
declare function _sleep(seconds: Text): boolean
declare function _log(message: Text, level: Text?): ()
declare function _lock(key: Text): boolean
declare function _unlock(key: Text): boolean
declare function _eval(chunk: Text): (boolean, string?)
declare function _stat(path: Text): never
declare function _glob(pattern: Text): never
declare function _remove(path: Text): never
declare function _mkdir(path: Text): never
declare _version: string
declare _pid: number
declare _sid: number
declare _thnum: number
declare _thid: number
