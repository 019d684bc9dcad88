//! Runs a row with the Rust client.

use std::time::Duration;

use anyhow::{Result, bail};
use cirrus_client::{
    Batch, BatchResult, Client, Compare, Condition, Entry, Operation, OperationResult, PutOptions,
    Scan, Transaction, TransactionOutcome,
};
use serde_json::{Value, json};

use super::{Row, hours_until, text, unix_ms};

pub(super) async fn run(client: &Client, row: Row<'_>) -> Result<Value> {
    let key = row.text("key");
    let condition = row.if_version().map(Condition::Version);
    Ok(match (row.text("do"), condition) {
        ("get", _) => value(client.get_entry(key).await?),
        ("hours_left", _) => {
            let entry = client.get_entry(key).await?.unwrap();
            hours_until(entry.expires_at.map_or(0, unix_ms))
        }
        ("get_many", _) => {
            let entries = client.get_many(row.keys()).await?;
            entries.into_iter().map(value).collect()
        }
        ("put", _) => put(client, row).await?,
        ("delete", _) if row.flag("return_previous") => {
            value(client.delete_return_previous(key).await?)
        }
        ("delete", _) => json!(client.delete(key).await?),
        ("increment", _) => json!(client.increment(key, row.number("by")).await?),
        ("expire", None) => json!(client.expire(key, ttl(row)).await?.is_some()),
        ("expire", Some(condition)) => {
            json!(client.expire_if(key, ttl(row), condition).await?.is_some())
        }
        ("persist", None) => json!(client.persist(key).await?.is_some()),
        ("persist", Some(condition)) => json!(client.persist_if(key, condition).await?.is_some()),
        ("scan", _) => {
            let page = scan(client, row).page(row.number("limit") as u64).await?;
            let values: Value = page
                .entries
                .iter()
                .map(|entry| text(&entry.value))
                .collect();
            json!({ "values": values, "cursor": page.cursor.as_deref().map(text) })
        }
        ("count", _) => json!(scan(client, row).count().await?),
        ("delete_range", _) => delete_range(client, row).await?,
        ("batch", _) => batch(client, row).await?,
        ("transact", _) => transact(client, row).await?,
        (other, _) => bail!("unknown operation {other}"),
    })
}

fn value(entry: Option<Entry>) -> Value {
    entry.map_or(Value::Null, |entry| text(&entry.value))
}

fn ttl(row: Row<'_>) -> Duration {
    Duration::from_millis(row.number("ttl_ms") as u64)
}

async fn put(client: &Client, row: Row<'_>) -> Result<Value> {
    let mut options = PutOptions::new();
    if !ttl(row).is_zero() {
        options = options.ttl(ttl(row));
    }
    if row.flag("keep_ttl") {
        options = options.keep_ttl();
    }
    if let Some(version) = row.if_version() {
        options = options.condition(Condition::Version(version));
    }

    let key = row.text("key");
    let new = row.text("value");
    if row.flag("return_previous") {
        return Ok(value(client.put_return_previous(key, new, options).await?));
    }
    Ok(json!(client.put_with(key, new, options).await? > 0))
}

fn scan(client: &Client, row: Row<'_>) -> Scan {
    let mut scan = match row.text("end") {
        "" => client.scan_prefix(row.text("prefix")),
        end => client.scan(row.text("start")..end),
    };
    if row.flag("reverse") {
        scan = scan.reverse();
    }
    scan.cursor(row.text("cursor"))
}

async fn delete_range(client: &Client, row: Row<'_>) -> Result<Value> {
    let mut deletion = match row.text("end") {
        "" => client.delete_prefix(row.text("prefix")),
        end => client.delete_range(row.text("start")..end),
    };
    if row.flag("all") {
        deletion = deletion.all();
    }
    Ok(json!(deletion.run().await?))
}

async fn batch(client: &Client, row: Row<'_>) -> Result<Value> {
    let mut batch = Batch::new();
    for write in row.rows("writes") {
        batch = match write.text("do") {
            "increment" => batch.increment(write.text("key"), write.number("by")),
            "expire" => batch.expire(write.text("key"), ttl(write)),
            _ => batch.persist(write.text("key")),
        };
    }

    let plain = |result| match result {
        BatchResult::Increment { value } => json!(value),
        BatchResult::Expire { version } => json!(version.is_some()),
        other => panic!("{other:?}"),
    };
    Ok(client.batch(batch).await?.into_iter().map(plain).collect())
}

async fn transact(client: &Client, row: Row<'_>) -> Result<Value> {
    let operation = |step: Row<'_>| match step.text("do") {
        "increment" => Operation::increment(step.text("key"), step.number("by")),
        "expire" => Operation::expire(step.text("key"), ttl(step)),
        _ => Operation::persist(step.text("key")),
    };
    let comparison = Compare::number_at_least(row.text("key"), row.number("at_least"));
    let mut transaction = Transaction::new().when(comparison);
    for step in row.rows("success") {
        transaction = transaction.then(operation(step));
    }
    for step in row.rows("failure") {
        transaction = transaction.otherwise(operation(step));
    }

    let outcome = client.transact(transaction).await?;
    let succeeded = matches!(outcome, TransactionOutcome::Succeeded(_));
    let (TransactionOutcome::Succeeded(results) | TransactionOutcome::Failed(results)) = outcome;
    let results = results.into_iter().map(|result| match result {
        OperationResult::Increment { value } => json!(value),
        OperationResult::Expire { version } => json!(version.is_some()),
        other => panic!("{other:?}"),
    });
    Ok(json!({ "succeeded": succeeded, "results": results.collect::<Value>() }))
}
