//! One table of operations on keys has the same results in every interface.
//! `tests/key_operations/README.md` describes the table.
#![allow(clippy::unwrap_used)]

mod grpc;
mod http;
mod rust;

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::{Client, ClientError};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::{call_request, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python;
use cirrus_tests::wait::PATIENCE;
use serde_json::{Value, json};
use tokio::process::Command;

const TABLE: &str = include_str!("../../key_operations/table.json");
const LUA_DRIVER: &str = include_str!("../../key_operations/driver.lua");

/// A row of the table. A missing field is empty, 0 or false.
#[derive(Clone, Copy)]
struct Row<'t>(&'t Value);

impl<'t> Row<'t> {
    fn text(self, field: &str) -> &'t str {
        self.0[field].as_str().unwrap_or_default()
    }

    fn bytes(self, field: &str) -> Bytes {
        self.text(field).to_owned().into()
    }

    fn number(self, field: &str) -> i64 {
        self.0[field].as_i64().unwrap_or_default()
    }

    fn flag(self, field: &str) -> bool {
        self.0[field] == true
    }

    fn if_version(self) -> Option<u64> {
        self.0["if_version"].as_u64()
    }

    fn keys(self) -> impl Iterator<Item = &'t str> {
        self.rows("keys").map(|key| key.0.as_str().unwrap())
    }

    fn rows(self, field: &'static str) -> impl Iterator<Item = Row<'t>> {
        self.0[field].as_array().unwrap().iter().map(Row)
    }
}

fn text(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).unwrap().into()
}

/// Returns null for 0, which means that a value never expires.
fn hours_until(expires_at_ms: u64) -> Value {
    if expires_at_ms == 0 {
        return Value::Null;
    }
    let left_ms = expires_at_ms - unix_ms(SystemTime::now());
    json!((left_ms as f64 / 3_600_000.0).round() as u64)
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Turns the cluster's refusal into a result.
fn refusal(error: anyhow::Error) -> Result<Value> {
    let of_client = error.downcast_ref().and_then(ClientError::reason);
    let of_stub = error.downcast_ref().and_then(reason);
    let reason = of_client.or(of_stub).ok_or(error)?;
    Ok(json!({ "error": reason.as_str() }))
}

async fn check(interface: &str, run: impl AsyncFn(Row<'_>) -> Result<Value>) -> Result<()> {
    for row in serde_json::from_str::<Vec<Value>>(TABLE)? {
        let outcome = run(Row(&row)).await.or_else(refusal);
        let result = outcome.with_context(|| format!("{interface}: {row}"))?;
        ensure!(result == row["gives"], "{interface}: {row} gives {result}");
    }
    Ok(())
}

async fn run_in_lua(client: &Client, row: Row<'_>) -> Result<Value> {
    let mut request = call_request("driver.run", "any", &[&row.0.to_string()]);
    request.typed_result = true;
    let response = client.raw().send(request).await?;
    Ok(cirrus_proto::json::to_json(&response.value.unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_grpc_http_lua_and_rust() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 4).await?;
    let node = cluster.node(1)?;
    let address = cluster.http_address(1)?;
    client.admin().upload_library("driver", LUA_DRIVER).await?;

    check("gRPC", async |row| grpc::run(&node, row).await).await?;
    check("HTTP", async |row| http::run(address, row).await).await?;
    check("Rust", async |row| rust::run(&client, row).await).await?;
    check("Lua", async |row| run_in_lua(&client, row).await).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_python() -> TestResult {
    let mut command = Command::new(python::with_cirrus().await?);
    let (cluster, _client) = TestCluster::with_shape(1, 4).await?;
    command
        .arg(python::program("../key_operations/driver.py"))
        .env("CIRRUS_ENDPOINTS", cluster.endpoint(1)?);
    python::run(&mut command, PATIENCE).await?;
    Ok(())
}
