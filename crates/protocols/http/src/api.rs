//! The public API over HTTP: paths below `/v1`, for clients without gRPC.
//!
//! A handler translates the request into an operation of the gateway, and its outcome into an
//! answer.
//!
//! | path | handler |
//! | --- | --- |
//! | `/v1/keys/{key}` | `keys` |
//! | `/v1/keys`, `/v1/count`, `/v1/delete_range` | `key_ranges` |
//! | `/v1/batch`, `/v1/transact`, `/v1/get_many` | `transactions` |
//! | `/v1/users`, `/v1/users/{user}` | `users` |
//! | `/v1/call/{procedure}` | `calls` |
//! | `/v1/sql/{user}/{dbname}/…` | `sql` |
//! | `/v1/watch` | `events` |
//! | `/v1/sql/{user}/{dbname}/live`, `/v1/call/{procedure}/live` | `live` |
//! | `/v1/status` | the status of the whole cluster |
//! | `/v1/openapi.json` | the description of all these paths |
//!
//! Web pages from other sites cannot use this API, unless their origins are listed: see `hosts`.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, Uri};
use axum::response::IntoResponse;
use axum::routing::any;
use cirrus_proto::json::ToJson;
use cirrus_proto::v1::{StatusRequest, StatusScope};
use cirrus_proto::{Failure, Reason};

use super::bodies::{Statement, Text, Transaction, Write};
use super::ingress::Ingress;
use super::openapi::{self, Content, Operation, Parameter};
use super::problem::Problem;
use super::request::ApiRequest;
use super::routes::Routes;
use super::{calls, events, key_ranges, keys, live, sql, transactions, users};

const CONSISTENCY: Parameter = (
    "consistency",
    "string",
    "Read consistency: `linearizable` (the default), `lease` or `stale`.",
);
const RANGE: [Parameter; 3] = [
    ("prefix", "string", "Only the keys with this prefix."),
    ("start", "string", "The start of the range (inclusive)."),
    ("end", "string", "The end of the range (exclusive)."),
];
const LIMIT: Parameter = (
    "limit",
    "integer",
    "The maximum number of keys. 0 means no limit.",
);
const CURSOR: Parameter = (
    "cursor",
    "string",
    "The `cursor` from the previous response, for pagination. Send an empty cursor in the first \
     request.",
);
const TTL: Parameter = (
    "ttl_ms",
    "integer",
    "The TTL: the key expires after this many milliseconds, at least 1.",
);
const RETURN_PREVIOUS: Parameter = (
    "return_previous",
    "boolean",
    "Adds `previous` to the response: the old value with its version, or null.",
);
const DBFILE: Parameter = (
    "dbfile",
    "integer",
    "A number that distinguishes databases with the same user and dbname. Default: 0.",
);
const CALL_KEYS: Parameter = (
    "key",
    "array",
    "The procedure's first argument, which determines the shard that runs the call. Repeat the \
     parameter to pass more keys.",
);
const IDEMPOTENCY_KEY: Parameter = (
    "Idempotency-Key",
    "string",
    "A unique request id of 1 to 64 bytes. A retry with the same id within 10 minutes returns the \
     original response, and does not repeat the write.",
);
const CONDITIONS: [Parameter; 2] = [
    (
        "If-Match",
        "string",
        "A list of versions, such as `\"7\"`. The key must have one of these versions. With `*`, \
         the key must exist.",
    ),
    (
        "If-None-Match",
        "string",
        "A list of versions that the key must not have. With `*`, the key must not exist.",
    ),
];
const BYTES: Content = Content::Media("application/octet-stream");
const CONDITION_FAILED: (Content, &str) = (
    Content::Media("application/problem+json"),
    "A condition failed, so nothing was changed.",
);
const SQL_RESULTS: &str = "`results` has the `columns`, `rows`, `affected_rows` and \
                           `last_insert_rowid` of each statement.";
const LIVE_EVENTS: &str = "The data of each event is the complete current result. An event named \
                           `failure` reports an error, and more results may follow.";

/// Returns the routes of the public API.
pub fn routes() -> Routes<Arc<Ingress>> {
    let routes = with_procedures(with_sql(with_keys(Routes::default())));
    let routes = with_transactions(with_key_ranges(with_expiry(routes)));
    with_users(routes)
        .get_untagged("/v1/watch", events::watch)
        .is(
            Operation::new("watch", "Streams the changes of keys and databases")
                .query(&[
                    (
                        "prefix",
                        "string",
                        "Watches only the keys with this prefix.",
                    ),
                    ("key", "string", "Watches only this key."),
                    (
                        "user",
                        "string",
                        "Watches only this user's keys and databases.",
                    ),
                    (
                        "position",
                        "string",
                        "The id of an earlier event. The stream resumes after that event.",
                    ),
                ])
                .headers(&[("Last-Event-ID", "string", "Overrides `position`.")])
                .events(
                    "The data of each event is one change. An event named `failure` ends the \
                     stream.",
                ),
        )
        .get_untagged("/v1/status", status)
        .is(Operation::new(
            "status",
            "Returns the cluster's nodes and shards, and warnings",
        )
        .answer(
            200,
            Content::JSON,
            "The same object that `cirrus status -o json` prints.",
        ))
        .get_untagged("/v1/openapi.json", describe)
        .is(
            Operation::new("describe", "Returns the OpenAPI description of this API")
                .answer(200, Content::JSON, "OpenAPI 3.1.")
                .open(),
        )
}

fn with_keys(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    let (problem, failed) = CONDITION_FAILED;
    routes
        .get("/v1/keys/{key}", keys::read)
        .is(Operation::new("getKey", "Returns a value")
            .query(&[CONSISTENCY])
            .headers(&CONDITIONS)
            .headers(&[
                ("Range", "string", "One range of bytes, such as bytes=0-99."),
                (
                    "If-Range",
                    "string",
                    "A version. If the key has another version, `Range` is ignored and the whole \
                     value is returned.",
                ),
            ])
            .answer(
                200,
                BYTES,
                "The value. The headers `ETag`, `Cirrus-Expires-At-Ms` and `Cirrus-Flags` have the \
                 key's version, expiry time and flags.",
            )
            .answer(206, BYTES, "The requested bytes of the value.")
            .answer(
                304,
                Content::Nothing,
                "Not modified: the client already has the current version.",
            )
            .answer(404, problem, "The key does not exist.")
            .answer(412, problem, failed))
        .put("/v1/keys/{key}", keys::write)
        .is(Operation::new("putKey", "Stores a value")
            .query(&[
                TTL,
                (
                    "keep_ttl",
                    "boolean",
                    "Keeps the key's current TTL. `ttl_ms` then applies only to a new key.",
                ),
                RETURN_PREVIOUS,
                (
                    "flags",
                    "integer",
                    "A 32-bit number that is stored with the value.",
                ),
            ])
            .headers(&CONDITIONS)
            .headers(&[IDEMPOTENCY_KEY])
            .body(BYTES, "The value.")
            .answer(
                200,
                Content::JSON,
                "A quorum of replicas has stored the value. `version` is the key's new version.",
            )
            .answer(412, problem, failed))
        .delete("/v1/keys/{key}", keys::remove)
        .is(Operation::new("deleteKey", "Deletes a key")
            .query(&[RETURN_PREVIOUS])
            .headers(&CONDITIONS)
            .headers(&[IDEMPOTENCY_KEY])
            .answer(
                200,
                Content::JSON,
                "The key was deleted, and the request had `return_previous`.",
            )
            .answer(204, Content::Nothing, "The key was deleted.")
            .answer(404, problem, "The key does not exist.")
            .answer(412, problem, failed))
        .post("/v1/keys/{key}/increment", keys::increment)
        .is(Operation::new(
            "incrementKey",
            "Increments a counter, which is stored as a decimal number. A missing key counts as 0",
        )
        .query(&[
            ("by", "integer", "The amount to add. Default: 1."),
            (
                "ttl_ms",
                "integer",
                "The TTL in milliseconds, at least 1. It applies only if the increment creates the key.",
            ),
        ])
        .headers(&[IDEMPOTENCY_KEY])
        .answer(
            200,
            Content::JSON,
            "`value` is the counter's new value, and `version` is the key's new version.",
        ))
}

fn with_expiry(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    let (problem, failed) = CONDITION_FAILED;
    let operation = |id, summary| {
        Operation::new(id, summary)
            .query(&[(
                "if_version",
                "integer",
                "The request fails unless the key has this version.",
            )])
            .headers(&[IDEMPOTENCY_KEY])
            .answer(200, Content::JSON, "`version` is the key's new version.")
            .answer(404, problem, "The key does not exist.")
            .answer(412, problem, failed)
    };
    routes
        .post("/v1/keys/{key}/expire", keys::expire)
        .is(operation(
            "expireKey",
            "Sets a key's TTL to `ttl_ms`, which is required",
        )
        .query(&[TTL]))
        .post("/v1/keys/{key}/persist", keys::persist)
        .is(operation("persistKey", "Removes a key's TTL"))
}

fn with_key_ranges(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    routes
        .get_untagged("/v1/keys", key_ranges::list)
        .is(Operation::new("listKeys", "Lists keys in order")
            .query(&RANGE)
            .query(&[
                LIMIT,
                CURSOR,
                ("reverse", "boolean", "Lists the keys in descending order."),
                (
                    "keys_only",
                    "boolean",
                    "Returns the keys without their values.",
                ),
                CONSISTENCY,
            ])
            .answer(
                200,
                Content::Media("application/x-ndjson"),
                "One JSON object per line. After a failure, the last line has `error`. If the \
                 request has `cursor` and more keys follow, the last line has `cursor` or \
                 `cursor_base64`.",
            ))
        .get_untagged("/v1/count", key_ranges::count)
        .is(Operation::new("count", "Counts keys")
            .query(&RANGE)
            .query(&[LIMIT, CURSOR, CONSISTENCY])
            .answer(
                200,
                Content::JSON,
                "`count` is the number of keys. If the count stopped at `limit` and more keys \
                 follow, the response also has `cursor` or `cursor_base64`.",
            ))
        .post("/v1/delete_range", key_ranges::delete)
        .is(Operation::new(
            "deleteRange",
            "Deletes a range of keys, one batch per request",
        )
        .query(&RANGE)
        .query(&[
            (
                "all",
                "boolean",
                "Confirms that you want to delete a range without a start or without an end.",
            ),
            CURSOR,
        ])
        .headers(&[IDEMPOTENCY_KEY])
        .answer(
            200,
            Content::JSON,
            "`deleted` is the number of keys that this request deleted. If the response has a \
             `cursor`, repeat the request with that cursor.",
        ))
}

fn with_transactions(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    let (problem, failed) = CONDITION_FAILED;
    let transaction = Content::Json(|generator| generator.subschema_for::<Transaction>());
    let keys = Content::Json(|generator| generator.subschema_for::<Vec<Text>>());
    routes
        .post("/v1/batch", transactions::batch)
        .is(Operation::new(
            "batch",
            "Writes to keys and databases atomically, even across users",
        )
        .headers(&[IDEMPOTENCY_KEY])
        .body(Content::one_or_list::<Write>(), "The writes, in order.")
        .answer(
            200,
            Content::JSON,
            "`results` has an object for each write.",
        )
        .answer(412, problem, failed))
        .post("/v1/transact", transactions::transact)
        .is(Operation::new(
            "transact",
            "Compares keys, and then runs one of two lists of operations, atomically",
        )
        .headers(&[IDEMPOTENCY_KEY])
        .body(transaction, "The comparisons and operations.")
        .answer(
            200,
            Content::JSON,
            "`succeeded` is true if all comparisons held. `results` has the results of the \
             operations that ran.",
        )
        .answer(412, problem, failed))
        .post("/v1/get_many", transactions::get_many)
        .is(
            Operation::new("getMany", "Reads several keys from one consistent snapshot")
                .body(keys, "The keys.")
                .answer(
                    200,
                    Content::JSON,
                    "`results` has an object for each key, or null if the key does not exist.",
                ),
        )
}

fn with_users(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    routes
        .get_untagged("/v1/users", users::list)
        .is(Operation::new("listUsers", "Returns a page of users")
            .query(&[
                (
                    "limit",
                    "integer",
                    "The maximum number of users. 0 means the default of 1,000.",
                ),
                CURSOR,
            ])
            .answer(
                200,
                Content::JSON,
                "`users` lists the users. If more users may follow, the response also has `cursor` \
                 or `cursor_base64`.",
            ))
        .delete("/v1/users/{user}", users::delete)
        .is(
            Operation::new("deleteUser", "Deletes a user's data, one batch per request")
                .headers(&[IDEMPOTENCY_KEY])
                .answer(
                    200,
                    Content::JSON,
                    "`keys`, `databases` and `timers` count what this request deleted. Repeat the \
                     request while `more` is true.",
                ),
        )
}

fn with_sql(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    let statements = Content::one_or_list::<Statement>();
    routes
        .post("/v1/sql/{user}/{dbname}/execute", sql::execute)
        .is(
            Operation::new("executeSql", "Runs statements as one transaction")
                .query(&[DBFILE])
                .headers(&[IDEMPOTENCY_KEY])
                .body(statements, "One statement, or a list of statements.")
                .answer(200, Content::JSON, SQL_RESULTS),
        )
        .post("/v1/sql/{user}/{dbname}/query", sql::query)
        .is(
            Operation::new("querySql", "Runs read-only statements on one snapshot")
                .query(&[DBFILE, CONSISTENCY])
                .body(statements, "One statement, or a list of statements.")
                .answer(200, Content::JSON, SQL_RESULTS),
        )
        .get_untagged("/v1/sql/{user}/{dbname}/live", live::sql)
        .is(
            Operation::new("liveSql", "Streams a query's result whenever it changes")
                .query(&[
                    ("sql", "string", "The statement."),
                    (
                        "parameters",
                        "string",
                        "The statement's parameters, as JSON.",
                    ),
                    DBFILE,
                ])
                .events(LIVE_EVENTS),
        )
}

fn with_procedures(routes: Routes<Arc<Ingress>>) -> Routes<Arc<Ingress>> {
    let arguments = Content::Json(|generator| generator.subschema_for::<Vec<serde_json::Value>>());
    routes
        .post("/v1/call/{procedure}", calls::call)
        .is(Operation::new(
            "callProcedure",
            "Calls LIBRARY.FUNCTION, as one transaction",
        )
        .query(&[CALL_KEYS, CONSISTENCY])
        .headers(&[IDEMPOTENCY_KEY])
        .body(
            arguments,
            "The arguments after the keys. {\"base64\": \"…\"} stands for bytes, unless it is \
             an argument that the procedure declares as a map.",
        )
        .answer(
            200,
            Content::JSON,
            "The procedure's return value. The header `Cirrus-Library-Version` has the version of \
             the library that ran.",
        ))
        .get_untagged("/v1/call/{procedure}/live", live::call)
        .is(Operation::new(
            "liveCall",
            "Streams a read-only procedure's result whenever it changes",
        )
        .query(&[
            CALL_KEYS,
            (
                "arguments",
                "string",
                "The arguments after the keys, as a JSON list.",
            ),
        ])
        .events(LIVE_EVENTS))
}

/// Returns a router that serves the public API.
pub fn router(ingress: Arc<Ingress>) -> Router {
    routes()
        .into_router()
        .route("/v1/{*path}", any(unknown_path))
        .method_not_allowed_fallback(wrong_method)
        .with_state(ingress)
}

async fn status(request: ApiRequest) -> Result<impl IntoResponse, Problem> {
    request.parameters.end()?;
    let status = request
        .call(StatusRequest::from(StatusScope::Cluster))
        .await?;
    Ok(keys::json_line(&status.to_json()))
}

async fn describe() -> impl IntoResponse {
    static DESCRIPTION: LazyLock<String> =
        LazyLock::new(|| format!("{:#}\n", openapi::describe(routes().operations())));
    ([(CONTENT_TYPE, "application/json")], DESCRIPTION.as_str())
}

async fn unknown_path(uri: Uri) -> Problem {
    let problem = format!(
        "the API has no path {}; GET /v1/openapi.json lists all paths",
        uri.path()
    );
    Failure::new(Reason::PathNotFound, problem).into()
}

async fn wrong_method(method: Method, uri: Uri) -> Problem {
    let problem = format!(
        "{} does not support {method}; GET /v1/openapi.json lists the methods",
        uri.path()
    );
    Failure::new(Reason::MethodNotAllowed, problem).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_described_and_every_reference_has_its_target() {
        assert_eq!(routes().operations().count(), routes().list().len());
        let description = openapi::describe(routes().operations());
        let text = description.to_string();
        let references: Vec<_> = text
            .split("\"$ref\":\"#")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(references.contains(&"/components/schemas/Statement"));
        assert!(
            references
                .iter()
                .all(|target| description.pointer(target).is_some()),
            "{references:?}"
        );
    }
}
