//! Runs a row over HTTP.

use std::net::SocketAddr;

use anyhow::{Result, bail};
use cirrus_tests::http::{Answer, exchange};
use serde_json::{Map, Value, json};

use super::{Row, hours_until, text};

pub(super) async fn run(address: SocketAddr, row: Row<'_>) -> Result<Value> {
    let operation = row.text("do");
    let answer = send(address, row).await?;
    if answer.code >= 400 {
        let returns_value = operation == "get" || row.flag("return_previous");
        return Ok(match answer.lines()?[0]["reason"].as_str().unwrap() {
            "KEY_NOT_FOUND" if returns_value => Value::Null,
            "KEY_NOT_FOUND" => json!(false),
            reason => json!({ "error": reason }),
        });
    }

    let body = || serde_json::from_slice::<Value>(&answer.body);
    Ok(match operation {
        "get" => text(&answer.body),
        "hours_left" => match answer.headers.get("cirrus-expires-at-ms") {
            Some(header) => hours_until(header.parse()?),
            None => Value::Null,
        },
        _ if row.flag("return_previous") => body()?["previous"]["value"].take(),
        "put" | "delete" | "expire" | "persist" => json!(true),
        "increment" => body()?["value"].take(),
        "scan" => {
            let lines = answer.lines()?;
            let values: Vec<_> = lines.iter().filter_map(|line| line.get("value")).collect();
            json!({ "values": values, "cursor": lines.last().map(|line| &line["cursor"]) })
        }
        "count" => body()?["count"].take(),
        "delete_range" => finish_deletion(address, row, body()?).await?,
        "get_many" | "batch" => results(&body()?),
        "transact" => json!({ "succeeded": body()?["succeeded"], "results": results(&body()?) }),
        other => bail!("unknown operation {other}"),
    })
}

async fn send(address: SocketAddr, row: Row<'_>) -> Result<Answer> {
    let operation = row.text("do");
    let key_path = format!("/v1/keys/{}", row.text("key").replace('/', "%2F"));
    let mut query = arguments(row);
    query.remove("key");
    query.remove("value");

    let mut headers = Vec::new();
    let version = row.number("if_version").to_string();
    if operation == "put" && row.if_version().is_some() {
        query.remove("if_version");
        headers.push(("If-Match", version.as_str()));
    }
    if operation == "scan" {
        query.entry("cursor").or_insert(json!(""));
    }

    let query = query_string(&query);
    let (method, path) = match operation {
        "get" | "hours_left" => ("GET", key_path),
        "put" => ("PUT", format!("{key_path}?{query}")),
        "delete" => ("DELETE", format!("{key_path}?{query}")),
        "increment" | "expire" | "persist" => ("POST", format!("{key_path}/{operation}?{query}")),
        "scan" => ("GET", format!("/v1/keys?{query}")),
        "count" => ("GET", format!("/v1/count?{query}")),
        "delete_range" => ("POST", format!("/v1/delete_range?{query}")),
        _ => ("POST", format!("/v1/{operation}")),
    };
    exchange(address, method, &path, &headers, body(row).as_bytes()).await
}

fn arguments(row: Row<'_>) -> Map<String, Value> {
    let mut fields = row.0.as_object().unwrap().clone();
    fields.remove("do");
    fields.remove("gives");
    fields
}

fn query_string(parameters: &Map<String, Value>) -> String {
    let mut query = String::new();
    for (name, value) in parameters {
        query += &format!("{name}={}&", value.to_string().trim_matches('"'));
    }
    query
}

fn body(row: Row<'_>) -> String {
    let step = |step: Row<'_>| json!({ step.text("do"): arguments(step) });
    let steps = |field| row.rows(field).map(step).collect::<Value>();
    match row.text("do") {
        "get_many" => row.0["keys"].to_string(),
        "batch" => steps("writes").to_string(),
        "transact" => json!({
            "compare": [{
                "key": row.text("key"),
                "operator": "greater_or_equal",
                "number": row.number("at_least"),
            }],
            "success": steps("success"),
            "failure": steps("failure"),
        })
        .to_string(),
        _ => row.text("value").to_owned(),
    }
}

fn results(body: &Value) -> Value {
    let plain = |result: &Value| result.get("applied").unwrap_or(&result["value"]).clone();
    let results = body["results"].as_array().unwrap();
    results.iter().map(plain).collect()
}

async fn finish_deletion(address: SocketAddr, row: Row<'_>, mut step: Value) -> Result<Value> {
    let mut next = row.0.clone();
    let mut deleted = 0;
    loop {
        deleted += step["deleted"].as_u64().unwrap();
        let Some(cursor) = step.get("cursor") else {
            return Ok(json!(deleted));
        };
        next["cursor"] = cursor.clone();
        step = serde_json::from_slice(&send(address, Row(&next)).await?.body)?;
    }
}
