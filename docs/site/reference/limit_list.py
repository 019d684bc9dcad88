"""The limits that an application or an operator can meet, by topic. It has no values: limits.py reads those from the code.

Every field of `Limits` and `SqlLimits` must be here. Add a constant if a user can reach it and must then act, but not an internal threshold.
No check notices a constant that is missing here.
"""

from __future__ import annotations

from dataclasses import dataclass

BYTES = "bytes"
COUNT = "count"
MILLISECONDS = "milliseconds"


@dataclass(frozen=True)
class Constant:
    """A Rust constant, by its file below crates/ and its name. The limit is the constant's value divided by `divisor`."""

    path: str
    name: str
    divisor: int = 1


@dataclass(frozen=True)
class Setting:
    """A limit that operators can change. Its description is the field's doc comment, followed by `text`."""

    title: str
    name: str
    error: str = ""
    maximum: Constant | None = None
    text: str = ""


@dataclass(frozen=True)
class Fixed:
    """A limit that nobody can change. Its error is empty if exceeding it gives no error with a reason."""

    title: str
    constant: Constant
    unit: str
    error: str
    text: str


HALF_A_MESSAGE = Constant("protocols/grpc/src/lib.rs", "MESSAGE_BYTES_MAX", divisor=2)
LARGEST_DATABASE = Constant("base/proto/src/limits.rs", "DATABASE_BYTES_MAX")
MOST_QUERY_STREAMS = Constant("server/src/config/validation.rs", "SQL_QUERY_STREAMS_MAX")

TOPICS: dict[str, list[Setting | Fixed]] = {
    "Keys, batches and scans": [
        Setting("Maximum key size", "limits.key_bytes", "KEY_TOO_LARGE"),
        Setting(
            "Maximum value size",
            "limits.value_bytes",
            "VALUE_TOO_LARGE",
            maximum=HALF_A_MESSAGE,
            text="Keep larger files in an object store.",
        ),
        Setting(
            "Maximum size of a batch or transaction",
            "limits.write_set_bytes",
            "WRITE_SET_TOO_LARGE",
            maximum=HALF_A_MESSAGE,
            text="The limit also applies to the writes of a procedure call, including database pages, and to the body of an HTTP request.",
        ),
        Setting("Maximum operations in a batch or transaction", "limits.operations", "TOO_MANY_OPERATIONS"),
        Setting("Maximum keys in a page of a scan", "limits.scan_page_pairs", text="A longer scan continues on the next page."),
        Setting(
            "Maximum size of a page of a scan",
            "limits.scan_page_bytes",
            maximum=HALF_A_MESSAGE,
            text="A longer scan continues on the next page.",
        ),
        Setting("Maximum data read across shards", "limits.transaction_read_bytes", "TRANSACTION_TOO_LARGE"),
        Setting("Maximum runs of a transaction across shards", "limits.transaction_runs", "TRANSACTION_TOO_LARGE"),
    ],
    "Procedures": [
        Setting(
            "Maximum CPU time of a procedure call",
            "limits.call_cpu_ms",
            "CALL_TIMEOUT",
            text="A call also times out after ten times this much elapsed time, but not before one second.",
        ),
        Setting("Maximum memory of a procedure call", "limits.call_memory_bytes", "CALL_MEMORY"),
        Setting(
            "Maximum result size of a procedure call",
            "limits.call_reply_bytes",
            "RESULT_TOO_LARGE",
            maximum=HALF_A_MESSAGE,
            text="The limit also applies to the values that a transaction's gets return. The whole response must fit into a gRPC message of this size.",
        ),
        Fixed(
            "Maximum arguments of a procedure call",
            Constant("kernel/kv/src/commands/call.rs", "ARGUMENTS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "Keys count as arguments. To pass more values, put the values into a list.",
        ),
        Fixed(
            "Maximum nesting of arguments and results",
            Constant("base/proto/src/value/mod.rs", "VALUE_DEPTH_MAX"),
            COUNT,
            "",
            "Lists and maps in a procedure's arguments and result can be nested this many levels deep.",
        ),
        Fixed(
            "Maximum size of JSON in a procedure",
            Constant("kernel/lua/src/api/json/decode.rs", "TEXT_BYTES_MAX"),
            BYTES,
            "",
            "`json.decode` raises an error for a longer text.",
        ),
        Fixed(
            "Maximum nesting of JSON in a procedure",
            Constant("kernel/lua/src/api/json/mod.rs", "DEPTH_MAX"),
            COUNT,
            "",
            "`json.encode` and `json.decode` raise an error for more levels.",
        ),
        Fixed(
            "Maximum log lines of a procedure call",
            Constant("kernel/lua/src/call_log.rs", "LINES_MAX"),
            COUNT,
            "",
            "Further lines of the call are dropped.",
        ),
        Fixed(
            "Maximum length of a log line",
            Constant("kernel/lua/src/api/log.rs", "LINE_BYTES"),
            BYTES,
            "",
            "A longer line from a procedure is truncated.",
        ),
        Fixed(
            "Maximum length of an error message",
            Constant("kernel/lua/src/api/status.rs", "MESSAGE_BYTES"),
            BYTES,
            "",
            "A longer message in `error(code, message)` is truncated.",
        ),
    ],
    "Libraries and deploys": [
        Setting("Maximum library size", "limits.library_bytes", "LIBRARY_TOO_LARGE", maximum=HALF_A_MESSAGE),
        Fixed(
            "Maximum length of a library's name",
            Constant("base/proto/src/name.rs", "NAME_CHARACTERS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "The name consists of letters, digits, `_` and `-`.",
        ),
        Fixed(
            "Maximum functions in a library",
            Constant("kernel/lua/src/inspect.rs", "EXPORTS_MAX"),
            COUNT,
            "LIBRARY_INVALID",
            "Only exported functions count.",
        ),
        Fixed(
            "Maximum declared parameters of a procedure",
            Constant("kernel/lua/src/declarations.rs", "PARAMETERS_MAX"),
            COUNT,
            "LIBRARY_INVALID",
            "A declaration can have this many `@param` lines, and as many `@key` lines.",
        ),
        Fixed(
            "Maximum libraries that a library requires",
            Constant("kernel/lua/src/inspect.rs", "REQUIRED_MAX"),
            COUNT,
            "LIBRARY_INVALID",
            "Libraries that are required indirectly count, too.",
        ),
        Fixed(
            "Maximum modules of a library",
            Constant("kernel/lua/src/inspect.rs", "MODULES_MAX"),
            COUNT,
            "LIBRARY_INVALID",
            "All modules that the library loads with `require` count.",
        ),
        Fixed(
            "Maximum size of a library's modules",
            Constant("kernel/lua/src/inspect.rs", "MODULE_BYTES_MAX"),
            BYTES,
            "LIBRARY_INVALID",
            "The sources of all the library's modules count together.",
        ),
        Fixed(
            "Maximum versions of a library",
            Constant("kernel/catalog/src/library_changes.rs", "VERSIONS_MAX"),
            COUNT,
            "LIBRARY_VERSIONS_FULL",
            "A deploy deletes old versions automatically.",
        ),
        Fixed(
            "Maximum number of projects",
            Constant("kernel/catalog/src/releases/records.rs", "PROJECTS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "The limit applies to the whole cluster.",
        ),
        Fixed(
            "Maximum libraries, schemas and schedules in a project",
            Constant("kernel/kv/src/commands/releases.rs", "ENTRIES_MAX"),
            COUNT,
            "INVALID_FIELD",
            "The limit applies to each kind separately.",
        ),
        Fixed(
            "Releases kept for a rollback",
            Constant("kernel/catalog/src/releases/records.rs", "RELEASES_KEPT"),
            COUNT,
            "",
            "Older releases of a project can no longer be listed or rolled back.",
        ),
        Fixed(
            "Maximum CPU time of a deploy's checks",
            Constant("features/releases/service/src/preview.rs", "CHECKS_TIME_MAX"),
            MILLISECONDS,
            "",
            "The project's tests count. Run a larger test suite with `cirrus test`, and deploy with `--skip tests`.",
        ),
        Fixed(
            "Duration of a shadow",
            Constant("kernel/kv/src/commands/releases.rs", "SHADOW_DURATION_MS"),
            MILLISECONDS,
            "INVALID_FIELD",
            "A shadow compares a new release with the live release for a time in this range.",
        ),
        Fixed(
            "Maximum number of shadows",
            Constant("kernel/catalog/src/releases/shadows.rs", "SHADOWS_MAX"),
            COUNT,
            "CHANGE_REFUSED",
            "The limit applies to the whole cluster.",
        ),
        Fixed(
            "Maximum concurrent backfills",
            Constant("kernel/catalog/src/backfills.rs", "UNFINISHED_MAX"),
            COUNT,
            "CHANGE_REFUSED",
            "Running and stopped backfills count, in the whole cluster.",
        ),
        Fixed(
            "Maximum rate of a backfill",
            Constant("kernel/kv/src/commands/backfills.rs", "USERS_PER_SECOND_MAX"),
            COUNT,
            "INVALID_FIELD",
            "The rate is in users per second.",
        ),
    ],
    "Timers, messages and schedules": [
        Fixed(
            "Maximum timers and messages per user",
            Constant("kernel/kv/src/timers/mod.rs", "USER_COUNT_MAX"),
            COUNT,
            "TIMERS_FULL",
            "Pending timers and undelivered messages count together. Their handlers may go up to twice the limit.",
        ),
        Fixed(
            "Maximum size of a user's timers and messages",
            Constant("kernel/kv/src/timers/mod.rs", "USER_BYTES_MAX"),
            BYTES,
            "TIMERS_FULL",
            "Pending timers and undelivered messages count together. Their handlers may go up to twice the limit.",
        ),
        Fixed(
            "Maximum length of a message queue",
            Constant("kernel/kv/src/timers/mod.rs", "QUEUE_COUNT_MAX"),
            COUNT,
            "TIMERS_FULL",
            "A queue holds the undelivered messages from one user to one receiver.",
        ),
        Fixed(
            "Maximum size of a message queue",
            Constant("kernel/kv/src/timers/mod.rs", "QUEUE_BYTES_MAX"),
            BYTES,
            "TIMERS_FULL",
            "A queue holds the undelivered messages from one user to one receiver.",
        ),
        Fixed(
            "Maximum payload of a timer or message",
            Constant("features/timers/engine/src/lib.rs", "VALUE_BYTES_MAX"),
            BYTES,
            "VALUE_TOO_LARGE",
            "Store larger data under a key, and pass that key.",
        ),
        Fixed(
            "Maximum length of a timer's name",
            Constant("features/timers/engine/src/lib.rs", "NAME_BYTES_MAX"),
            BYTES,
            "",
            "`timer.set` raises an error for a longer name.",
        ),
        Fixed(
            "Maximum attempts of a timer or message",
            Constant("features/timers/engine/src/lib.rs", "ATTEMPTS_MAX"),
            COUNT,
            "",
            "After this many failures, Cirrus stops retrying. See docs/procedures/timers.md.",
        ),
        Fixed(
            "Maximum number of schedules",
            Constant("kernel/catalog/src/schedules.rs", "SCHEDULES_MAX"),
            COUNT,
            "SCHEDULES_FULL",
            "The limit applies to the whole cluster.",
        ),
        Fixed(
            "Interval of a schedule",
            Constant("kernel/kv/src/commands/definitions.rs", "EVERY_MS"),
            MILLISECONDS,
            "INVALID_FIELD",
            "The time between two runs must be in this range.",
        ),
        Fixed(
            "Maximum arguments of a schedule or backfill",
            Constant("kernel/kv/src/commands/definitions.rs", "SCHEDULE_ARGUMENTS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "Keys after the first key count as arguments.",
        ),
        Fixed(
            "Maximum size of the arguments of a schedule or backfill",
            Constant("kernel/kv/src/commands/definitions.rs", "SCHEDULE_ARGUMENT_BYTES_MAX"),
            BYTES,
            "INVALID_FIELD",
            "All arguments count together.",
        ),
    ],
    "SQL databases": [
        Setting(
            "Maximum database size",
            "sql.database_bytes",
            "DATABASE_TOO_LARGE",
            maximum=LARGEST_DATABASE,
            text="A user can have several databases.",
        ),
        Setting("Maximum row size", "sql.value_bytes", "SQL_TOO_LARGE"),
        Fixed(
            "Maximum columns in a table",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_COLUMN"),
            COUNT,
            "SQL_INVALID",
            "The limit also applies to the columns of a result.",
        ),
        Fixed(
            "Maximum tables and indexes in a database",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_SCHEMA"),
            COUNT,
            "SQL_INVALID",
            "Views and triggers count, too.",
        ),
        Setting("Maximum length of a user's name", "sql.user_bytes", "INVALID_FIELD"),
        Setting("Maximum length of a database's name", "sql.dbname_bytes", "INVALID_FIELD"),
        Setting("Database page size", "sql.page_bytes"),
        Fixed(
            "Maximum number of schemas",
            Constant("kernel/catalog/src/schemas.rs", "SCHEMAS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "This many database names can have a schema in one cluster.",
        ),
        Fixed(
            "Schema versions kept",
            Constant("features/sql/evaluator/src/databases/schema_changes.rs", "REPLACED_VERSIONS_MAX"),
            COUNT,
            "",
            "You can return only to this many versions before a schema's current version.",
        ),
        Setting(
            "Maximum CPU time of a schema migration",
            "sql.upgrade_cpu_ms",
            "SCHEMA_UPGRADE_FAILED",
            text="A database gets this time once more for each 4 MiB of its size.",
        ),
        Setting(
            "Maximum CPU time of a database import",
            "sql.import_cpu_ms",
            "SQL_TIMEOUT",
            text="A file gets this time for each 64 MiB of its size.",
        ),
        Setting("Maximum databases in a page of a list", "sql.list_databases"),
    ],
    "SQL requests": [
        Setting(
            "Maximum CPU time of a SQL request",
            "sql.cpu_ms",
            "SQL_TIMEOUT",
            text="Outside procedures and batches, a query or a large change gets this time once more for each 4 MiB of the database.",
        ),
        Setting("Maximum memory of a SQL request", "sql.memory_bytes", "SQL_MEMORY"),
        Setting("Maximum rows in a SQL result", "sql.reply_rows", "SQL_REPLY_TOO_LARGE", text="Use `QueryStream` for more rows."),
        Setting(
            "Maximum size of a SQL result",
            "sql.reply_bytes",
            "SQL_REPLY_TOO_LARGE",
            maximum=HALF_A_MESSAGE,
            text="Use `QueryStream` for larger results.",
        ),
        Setting("Maximum statements in a SQL request", "sql.statements", "TOO_MANY_OPERATIONS"),
        Setting("Maximum length of a SQL statement", "sql.sql_bytes", "SQL_TOO_LARGE"),
        Fixed(
            "Maximum parameters of a SQL statement",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_VARIABLE_NUMBER"),
            COUNT,
            "SQL_INVALID",
            "Divide a larger bulk insert into several statements.",
        ),
        Fixed(
            "Maximum depth of a SQL expression",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_EXPR_DEPTH"),
            COUNT,
            "SQL_INVALID",
            "Replace a long chain of `OR` with `IN`.",
        ),
        Fixed(
            "Maximum terms of a compound SELECT",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_COMPOUND_SELECT"),
            COUNT,
            "SQL_INVALID",
            "The terms are the queries that `UNION`, `INTERSECT` or `EXCEPT` combine.",
        ),
        Fixed(
            "Maximum arguments of a SQL function",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_FUNCTION_ARG"),
            COUNT,
            "SQL_INVALID",
            "The limit applies to each call of a function such as `json_object`.",
        ),
        Fixed(
            "Maximum length of a LIKE or GLOB pattern",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_LIKE_PATTERN_LENGTH"),
            BYTES,
            "SQL_INVALID",
            "To search for a longer text, use `instr`.",
        ),
        Fixed(
            "Maximum depth of triggers",
            Constant("features/sql/engine/src/sqlite/connection.rs", "SQLITE_LIMIT_TRIGGER_DEPTH"),
            COUNT,
            "SQL_INVALID",
            "Triggers can fire other triggers up to this many levels deep.",
        ),
        Setting("Maximum duration of a SQL transaction", "sql.transaction_ms", "TRANSACTION_ABORTED"),
        Setting("Idle timeout of a SQL transaction", "sql.transaction_idle_ms", "TRANSACTION_ABORTED"),
        Setting("Idle timeout of a SQL stream", "sql.stream_idle_ms", "STREAM_IDLE"),
        Fixed(
            "Maximum users that a live query reads",
            Constant("kernel/evaluator/src/calls/read_recorder.rs", "READ_USERS_MAX"),
            COUNT,
            "RESULT_TOO_LARGE",
            "The subscription ends if the live query reads the data of more users.",
        ),
        Fixed(
            "Maximum live queries on a stream",
            Constant("features/live/src/lib.rs", "QUERIES_MAX"),
            COUNT,
            "INVALID_FIELD",
            "Open another gRPC stream for further live queries.",
        ),
    ],
    "Requests and connections": [
        Setting("Default request timeout", "limits.deadline_default_ms", "DEADLINE_EXCEEDED"),
        Setting("Maximum request timeout", "limits.deadline_max_ms", "DEADLINE_EXCEEDED"),
        Fixed(
            "Maximum gRPC message size",
            Constant("protocols/grpc/src/lib.rs", "MESSAGE_BYTES_MAX"),
            BYTES,
            "VALUE_TOO_LARGE",
            "The limit applies to requests with data or code, before and after decompression. An end user's request may take "
            "only twice the maximum value size in memory.",
        ),
        Fixed(
            "Maximum size of gRPC headers",
            Constant("protocols/grpc/src/server.rs", "HEADER_BYTES_MAX"),
            BYTES,
            "",
            "All metadata of a request counts, including the token.",
        ),
        Fixed(
            "Maximum values in a JSON request",
            Constant("base/proto/src/json/mod.rs", "VALUES_MAX"),
            COUNT,
            "",
            "Divide an HTTP request with more values into several requests.",
        ),
        Fixed(
            "Maximum length of a client id or idempotency key",
            Constant("kernel/kv/src/sessions/mod.rs", "CLIENT_ID_BYTES_MAX"),
            BYTES,
            "INVALID_FIELD",
            "A UUID fits.",
        ),
        Setting("Maximum unacknowledged responses of a client", "limits.session_replies", "SESSION_FULL"),
        Setting(
            "Lifetime of a request id",
            "limits.session_idle_ms",
            "REQUEST_ID_EXPIRED",
            text="Retry a write well within this time. See docs/clients/retries.md.",
        ),
        Setting("Maximum connections", "limits.connections", "NOT_READY", text="A low limit on open files reduces the maximum."),
        Fixed(
            "Maximum HTTP connections",
            Constant("server/src/descriptors/budget.rs", "HTTP_CONNECTIONS_MAX"),
            COUNT,
            "",
            "The limit applies to a node's HTTP port. Live queries and watches are counted separately.",
        ),
        Setting("Maximum concurrent requests on a connection", "limits.streams_per_connection"),
        Setting("Maximum concurrent requests in a pipeline", "limits.pipeline_requests"),
        Setting("Maximum size of the requests in a pipeline", "limits.pipeline_bytes"),
        Fixed(
            "Maximum size of a pipeline over gRPC-Web",
            Constant("protocols/grpc/src/methods.rs", "WEB_PIPELINE_BYTES_MAX"),
            BYTES,
            "VALUE_TOO_LARGE",
            "The limit applies to all requests in one POST together.",
        ),
        Setting("Maximum unread responses on a connection", "limits.answer_bytes_per_connection"),
        Setting("Timeout for unread responses", "limits.answer_idle_ms"),
    ],
    "Capacity of a node": [
        Setting("Maximum concurrent requests on a node", "limits.requests_in_flight", "TOO_MANY_REQUESTS"),
        Setting("Maximum queued requests for a shard", "limits.mailbox_commands", "MAILBOX_FULL"),
        Setting("Maximum memory for requests", "limits.request_bytes", "TOO_MANY_REQUESTS"),
        Setting("Maximum memory for unread responses", "limits.answer_bytes"),
        Setting("Maximum concurrent scans", "limits.scan_streams", "TOO_MANY_REQUESTS"),
        Setting(
            "Maximum watches and live queries",
            "limits.watchers",
            "TOO_MANY_REQUESTS",
            text="A live query counts once for each user whose data the query reads.",
        ),
        Setting("Maximum open pipelines", "limits.pipeline_streams", "TOO_MANY_REQUESTS"),
        Setting("Maximum open databases", "sql.open_databases", text="The limit does not restrict how many databases exist."),
        Setting("Maximum memory for open databases", "sql.open_bytes"),
        Setting("Maximum concurrent SQL transactions", "sql.transactions", "SHARE_EXCEEDED"),
        Setting("Maximum memory for SQL transactions", "sql.transaction_bytes", "SHARE_EXCEEDED"),
        Setting("Maximum concurrent streamed queries", "sql.query_streams", "TOO_MANY_REQUESTS", maximum=MOST_QUERY_STREAMS),
        Setting("Maximum concurrent database imports", "sql.imports", "TOO_MANY_REQUESTS"),
        Setting("Maximum concurrent database exports", "sql.exports", "TOO_MANY_REQUESTS"),
        Fixed(
            "Maximum concurrent queries over all users",
            Constant("features/sql/service/src/service.rs", "FLEET_QUERIES_MAX"),
            COUNT,
            "TOO_MANY_REQUESTS",
            "The limit applies to the node that receives the queries.",
        ),
        Fixed(
            "Maximum concurrent reads of the past",
            Constant("features/history/service/src/history.rs", "READS_OF_THE_PAST_MAX"),
            COUNT,
            "TOO_MANY_REQUESTS",
            "The limit applies to the node that receives the reads.",
        ),
        Setting("Fair shares", "limits.fair_shares", "SHARE_EXCEEDED"),
    ],
    "Cluster and security": [
        Fixed(
            "Maximum number of shards",
            Constant("base/proto/src/shard_map.rs", "SHARDS_MAX"),
            COUNT,
            "",
            "Shards can be split, but not merged. All data of one user stays in one shard.",
        ),
        Fixed(
            "Maximum users in one restore",
            Constant("kernel/kv/src/restoring.rs", "USERS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "The limit applies when you restore single users, and not to a restore of the whole cluster.",
        ),
        Fixed(
            "Maximum erased users",
            Constant("features/security-admin/src/rotation.rs", "ERASED_MAX"),
            COUNT,
            "CHANGE_REFUSED",
            "`cirrus erase-user` works for this many users in a cluster's lifetime. `cirrus delete-user` has no limit. See "
            "docs/operations/runbook.md#erasures_running_out.",
        ),
        Fixed(
            "Maximum users in one erasure",
            Constant("features/security-admin/src/erasure.rs", "USERS_MAX"),
            COUNT,
            "INVALID_FIELD",
            "Erase further users in another request.",
        ),
        Fixed(
            "Maximum lifetime of a token",
            Constant("kernel/auth/src/token.rs", "TTL_MAX_MS"),
            MILLISECONDS,
            "INVALID_FIELD",
            "The limit applies to the tokens that Cirrus issues.",
        ),
        Fixed(
            "Maximum roles of an account",
            Constant("kernel/auth/src/changes.rs", "ROLES_MAX"),
            COUNT,
            "INVALID_FIELD",
            "To grant more permissions, put several rules into one role.",
        ),
        Fixed(
            "Maximum rules in a role",
            Constant("kernel/auth/src/changes.rs", "RULES_MAX"),
            COUNT,
            "INVALID_FIELD",
            "To grant more permissions, give the account several roles.",
        ),
        Fixed(
            "Maximum size of a JWT's claims",
            Constant("base/proto/src/caller.rs", "CLAIMS_BYTES_MAX"),
            BYTES,
            "",
            "`caller()` raises an error in a procedure if the claims are larger as JSON.",
        ),
    ],
    "Redis, memcached, libSQL and SPHiveDB": [
        Setting("Maximum memory of a Redis command", "limits.redis_memory_bytes"),
        Fixed(
            "Maximum arguments of a Redis command",
            Constant("features/redis/commands/src/request.rs", "WORDS_MAX"),
            COUNT,
            "",
            "A command or transaction may also have at most four times the size that `limits.write_set_bytes` allows.",
        ),
        Fixed(
            "Maximum length of a Redis channel's name",
            Constant("features/redis/commands/src/names.rs", "CHANNEL_BYTES_MAX"),
            BYTES,
            "",
            "The limit also applies to the patterns of subscriptions.",
        ),
        Fixed(
            "Maximum unread messages of a Redis subscriber",
            Constant("features/redis/service/src/client.rs", "MESSAGE_BYTES_MAX"),
            BYTES,
            "",
            "This much Pub/Sub data can wait for a subscriber that reads too slowly.",
        ),
        Fixed(
            "Maximum length of a memcached key",
            Constant("features/memcached/src/request.rs", "KEY_BYTES_MAX"),
            BYTES,
            "",
            "The maximum value size is the same as for other clients.",
        ),
        Fixed(
            "Maximum stored statements of a libSQL stream",
            Constant("features/sql/http/src/libsql/stream.rs", "STORED_MAX"),
            COUNT,
            "",
            "A libSQL client can store this many SQL texts for reuse.",
        ),
        Setting("Maximum size of a SPHiveDB request", "sql.http_body_bytes"),
        Fixed(
            "Maximum calls in a SPHiveDB request",
            Constant("features/sql/engine/src/json_rpc/mod.rs", "BATCH_CALLS_MAX"),
            COUNT,
            "",
            "A JSON-RPC batch with more calls is refused.",
        ),
    ],
}
