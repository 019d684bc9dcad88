//! The output of `cirrus top -o json`. It has the fields of the protocol.

use cirrus_client::v1::{
    Activity, HotLine, HotName, HotProcedure, HotStatement, LockWait, TopNode, TopResponse,
};
use serde_json::{Value, json};

use crate::output::insert_bytes;

pub(super) fn of_response(top: &TopResponse) -> Value {
    json!({
        "window_ms": top.window_ms,
        "nodes": list(&top.nodes, node),
        "users": list(&top.users, name),
        "keys": list(&top.keys, name),
        "procedures": list(&top.procedures, procedure),
        "lines": list(&top.lines, line),
        "statements": list(&top.statements, statement),
        "activities": list(&top.activities, activity),
        "activity_count": top.activity_count,
        "lock_waits": list(&top.lock_waits, lock_wait),
        "lock_wait_count": top.lock_wait_count,
        "is_approximate": top.is_approximate,
        "gaps": top.gaps,
    })
}

/// Returns a name such as "sql_transaction".
pub(super) fn kind_name(activity: &Activity) -> String {
    let name = activity.kind().as_str_name();
    name.trim_start_matches("ACTIVITY_KIND_").to_lowercase()
}

fn list<T>(rows: &[T], convert: fn(&T) -> Value) -> Value {
    rows.iter().map(convert).collect()
}

fn with_bytes(mut object: Value, field: &'static str, bytes: &[u8]) -> Value {
    if let Value::Object(fields) = &mut object {
        insert_bytes(fields, field, bytes);
    }
    object
}

fn node(row: &TopNode) -> Value {
    json!({
        "node_id": row.node_id,
        "requests": row.requests,
        "sync_latency_us": row.sync_latency_us,
        "longest_sync_us": row.longest_sync_us,
        "disk_failed": row.disk_failed,
        "disk_wait_ms": row.disk_wait_ms,
    })
}

fn name(row: &HotName) -> Value {
    let object = json!({
        "shard_id": row.shard_id,
        "reads": row.reads,
        "writes": row.writes,
    });
    with_bytes(object, "name", &row.name)
}

fn procedure(row: &HotProcedure) -> Value {
    json!({
        "procedure": row.procedure,
        "runs": row.runs,
        "total_us": row.total_us,
        "longest_us": row.longest_us,
    })
}

fn line(row: &HotLine) -> Value {
    json!({
        "procedure": row.procedure,
        "location": row.location,
        "total_us": row.total_us,
    })
}

fn statement(row: &HotStatement) -> Value {
    let object = json!({
        "sql": row.sql,
        "dbname": row.dbname,
        "runs": row.runs,
        "total_us": row.total_us,
        "longest_us": row.longest_us,
        "full_scans": row.full_scans,
        "rows_scanned": row.rows_scanned,
    });
    with_bytes(object, "slowest_user", &row.slowest_user)
}

fn activity(row: &Activity) -> Value {
    let object = json!({
        "id": row.id,
        "kind": kind_name(row),
        "node_id": row.node_id,
        "shard_id": row.shard_id,
        "account": row.account,
        "dbname": row.dbname,
        "description": row.description,
        "age_us": row.age_us,
        "idle_us": row.idle_us,
        "waiters": row.waiters,
    });
    with_bytes(object, "user", &row.user)
}

fn lock_wait(row: &LockWait) -> Value {
    let object = json!({
        "id": row.id,
        "node_id": row.node_id,
        "shard_id": row.shard_id,
        "account": row.account,
        "description": row.description,
        "waited_us": row.waited_us,
        "holder_ids": row.holder_ids,
    });
    with_bytes(object, "user", &row.user)
}
