//! Runs a row with the generated gRPC stubs.

use anyhow::{Result, bail};
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::transact_operation::Operation as Step;
use cirrus_proto::v1::write_operation::Operation as Write;
use cirrus_proto::v1::{self, compare, transact_result, write_condition, write_result};
use cirrus_tests::node_client::NodeClient;
use serde_json::{Value, json};

use super::{Row, hours_until, text};

pub(super) async fn run(node: &NodeClient, row: Row<'_>) -> Result<Value> {
    let mut stub = node.key_value.clone();
    let key = row.text("key");
    Ok(match row.text("do") {
        "get" => value(stub.get(get(key)).await?.get_ref()),
        "hours_left" => hours_until(stub.get(get(key)).await?.get_ref().expires_at_ms),
        "get_many" => get_many(node, row).await?,
        "put" => {
            let response = stub.put(put(row)).await?.into_inner();
            written(row, response.applied, response.previous.as_deref())
        }
        "delete" => {
            let response = stub.delete(delete(row)).await?.into_inner();
            written(row, response.deleted, response.previous.as_deref())
        }
        "increment" => json!(stub.increment(increment(row)).await?.get_ref().value),
        "expire" | "persist" => {
            written(row, stub.expire(expire(row)).await?.get_ref().applied, None)
        }
        "scan" => {
            let pages = node.scan(scan(row)).await?;
            let pairs = pages.iter().flat_map(|page| &page.pairs);
            let values: Value = pairs.map(|pair| text(&pair.value)).collect();
            let unfinished = pages.last().filter(|page| !page.cursor.is_empty());
            json!({ "values": values, "cursor": unfinished.map(|page| text(&page.cursor)) })
        }
        "count" => json!(node.scan(scan(row)).await?[0].count),
        "delete_range" => delete_range(node, row).await?,
        "batch" => batch(node, row).await?,
        "transact" => transact(node, row).await?,
        other => bail!("unknown operation {other}"),
    })
}

fn value(response: &v1::GetResponse) -> Value {
    json!(response.found.then(|| text(&response.value)))
}

fn written(row: Row<'_>, applied: bool, previous: Option<&v1::GetResponse>) -> Value {
    if !applied && row.if_version().is_some() {
        return json!({ "error": "CONDITION_FAILED" });
    }
    previous.map_or(json!(applied), value)
}

fn condition(row: Row<'_>) -> Option<v1::WriteCondition> {
    let kind = Some(write_condition::Kind::IfVersion(row.if_version()?));
    Some(v1::WriteCondition { kind })
}

fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

fn put(row: Row<'_>) -> v1::PutRequest {
    v1::PutRequest {
        key: row.bytes("key"),
        value: row.bytes("value"),
        ttl_ms: row.number("ttl_ms") as u64,
        keep_ttl: row.flag("keep_ttl"),
        return_previous: row.flag("return_previous"),
        condition: condition(row),
        ..Default::default()
    }
}

fn delete(row: Row<'_>) -> v1::DeleteRequest {
    v1::DeleteRequest {
        key: row.bytes("key"),
        return_previous: row.flag("return_previous"),
        ..Default::default()
    }
}

fn increment(row: Row<'_>) -> v1::IncrementRequest {
    v1::IncrementRequest {
        key: row.bytes("key"),
        delta: row.number("by"),
        ..Default::default()
    }
}

fn expire(row: Row<'_>) -> v1::ExpireRequest {
    let expiry = match row.text("do") {
        "expire" => Expiry::TtlMs(row.number("ttl_ms") as u64),
        _ => Expiry::Persist(true),
    };
    v1::ExpireRequest {
        key: row.bytes("key"),
        expiry: Some(expiry),
        condition: condition(row),
        request_id: None,
    }
}

fn scan(row: Row<'_>) -> v1::ScanRequest {
    v1::ScanRequest {
        prefix: row.bytes("prefix"),
        start: row.bytes("start"),
        end: row.bytes("end"),
        limit: row.number("limit") as u64,
        reverse: row.flag("reverse"),
        cursor: row.bytes("cursor"),
        count_only: row.text("do") == "count",
        ..Default::default()
    }
}

async fn delete_range(node: &NodeClient, row: Row<'_>) -> Result<Value> {
    let mut stub = node.key_value.clone();
    let mut request = v1::DeleteRangeRequest {
        prefix: row.bytes("prefix"),
        start: row.bytes("start"),
        end: row.bytes("end"),
        all: row.flag("all"),
        ..Default::default()
    };
    let mut deleted = 0;
    loop {
        let response = stub.delete_range(request.clone()).await?.into_inner();
        deleted += response.deleted;
        if response.cursor.is_empty() {
            return Ok(json!(deleted));
        }
        request.cursor = response.cursor;
    }
}

async fn batch(node: &NodeClient, row: Row<'_>) -> Result<Value> {
    let mut request = v1::BatchRequest::default();
    for write in row.rows("writes") {
        let operation = match write.text("do") {
            "increment" => Some(Write::Increment(increment(write))),
            _ => Some(Write::Expire(expire(write))),
        };
        request.operations.push(v1::WriteOperation { operation });
    }

    let response = node.key_value.clone().batch(request).await?.into_inner();
    let plain = |message: v1::WriteResult| match message.result.unwrap() {
        write_result::Result::Increment(sum) => json!(sum.value),
        write_result::Result::Expire(expire) => json!(expire.applied),
        other => panic!("{other:?}"),
    };
    Ok(response.results.into_iter().map(plain).collect())
}

async fn get_many(node: &NodeClient, row: Row<'_>) -> Result<Value> {
    let mut request = v1::TransactRequest::default();
    for key in row.keys() {
        let operation = Some(Step::Get(get(key)));
        request.success.push(v1::TransactOperation { operation });
    }
    // An empty transaction is refused.
    if request.success.is_empty() {
        return Ok(json!([]));
    }
    let response = node.key_value.clone().transact(request).await?;
    Ok(results(response.get_ref()))
}

async fn transact(node: &NodeClient, row: Row<'_>) -> Result<Value> {
    let step = |step: Row<'_>| v1::TransactOperation {
        operation: match step.text("do") {
            "increment" => Some(Step::Increment(increment(step))),
            _ => Some(Step::Expire(expire(step))),
        },
    };
    let request = v1::TransactRequest {
        compare: vec![v1::Compare {
            key: row.bytes("key"),
            operator: compare::Operator::GreaterOrEqual.into(),
            target: Some(compare::Target::Number(row.number("at_least"))),
        }],
        success: row.rows("success").map(step).collect(),
        failure: row.rows("failure").map(step).collect(),
        request_id: None,
    };
    let response = node.key_value.clone().transact(request).await?.into_inner();
    Ok(json!({ "succeeded": response.succeeded, "results": results(&response) }))
}

fn results(response: &v1::TransactResponse) -> Value {
    let plain = |message: &v1::TransactResult| match message.result.as_ref().unwrap() {
        transact_result::Result::Get(found) => value(found),
        transact_result::Result::Increment(sum) => json!(sum.value),
        transact_result::Result::Expire(expire) => json!(expire.applied),
        other => panic!("{other:?}"),
    };
    response.results.iter().map(plain).collect()
}
