//! Runs docs/clients/rust.md and the examples in the Rust client's doc comments, which `build.rs`
//! extracts, and tries the edges of its API.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use cirrus_client::sql::Value;
use cirrus_client::{
    Batch, Client, Compare, Condition, LuaValue, Operation, OperationResult, PutOptions, Reason,
    Result, Scan, Transaction, TransactionOutcome,
};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};

struct Example {
    origin: &'static str,
    runs: bool,
    code: Box<dyn Fn(Client) -> LocalBoxFuture<'static, Result<()>>>,
}

fn example<F: Future<Output = Result<()>> + 'static>(
    origin: &'static str,
    runs: bool,
    code: impl Fn(Client) -> F + 'static,
) -> Example {
    Example {
        origin,
        runs,
        code: Box::new(move |client| code(client).boxed_local()),
    }
}

// Examples name what they get, even if they do not use it.
#[allow(unused_variables, clippy::all)]
fn examples() -> Vec<Example> {
    include!(concat!(env!("OUT_DIR"), "/examples.rs"))
}

#[allow(clippy::all, clippy::print_stdout)]
async fn page(endpoint: &str) -> Result<()> {
    include!(concat!(env!("OUT_DIR"), "/page.rs"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_for_rust_runs() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    page(&cluster.endpoints()[0]).await?;
    assert!(
        cluster.client(true).await?.get("large").await?.is_some(),
        "the page's last block did not run"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_the_methods_run() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let client = cluster.client(true).await?;
    client
        .admin()
        .upload_library(
            "counters",
            include_str!("../../../docs/examples/counters.lua"),
        )
        .await?;
    let examples: Vec<_> = examples()
        .into_iter()
        .filter(|example| example.runs)
        .collect();
    assert!(
        examples.len() > 20,
        "only {} examples were found",
        examples.len()
    );
    for Example { origin, code, .. } in examples {
        eprintln!("{origin}");
        code(client.clone()).await.context(origin)?;
        // Each example expects an empty cluster.
        for entry in client.scan_prefix("").collect().await? {
            client.delete(entry.key).await?;
        }
        match client.database("ada", "notes").remove().await {
            Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => {}
            removed => removed?,
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_conditions_and_values_mean_what_they_do_in_rust() -> TestResult {
    use std::ops::Bound::{Excluded, Included};

    let cluster = TestCluster::of_any_size().await?;
    let client = cluster.client(true).await?;
    for key in ["a", "b", "c"] {
        client.put(key, "").await?;
    }
    assert_eq!(
        client.get("a").await?,
        Some("".into()),
        "an empty value is a value"
    );
    let keys = async |scan: Scan| -> Result<Vec<u8>> {
        scan.into_stream()
            .map_ok(|entry| entry.key[0])
            .try_collect()
            .await
    };
    assert_eq!(keys(client.scan("b"..)).await?, b"bc");
    assert_eq!(
        keys(client.scan::<&str>((Excluded("a"), Included("c")))).await?,
        b"bc"
    );
    assert_eq!(keys(client.scan_prefix("").limit(2)).await?, b"ab");
    // In the protocol, an empty end and a limit of 0 mean that there is none.
    for nothing in [
        client.scan(..""),
        client.scan("c".."a"),
        client.scan_prefix("").limit(0),
    ] {
        assert_eq!(keys(nothing).await?, b"");
    }

    let failed = |result: Result<()>| {
        result.is_err_and(|error| error.is_condition_failed() && !error.outcome_unknown)
    };
    let present = PutOptions::new().condition(Condition::Present);
    assert!(failed(client.put_with("{k}", "v", present).await.map(drop)));
    assert!(failed(client.delete_if("a", Condition::Version(0)).await));
    assert!(failed(
        client
            .batch(Batch::new().put("{k}.1", "v").put_with("{k}", "v", present))
            .await
            .map(drop)
    ));
    client.delete_if("{k}", Condition::Version(0)).await?;
    let transaction = Transaction::new()
        .when(Compare::present("{k}"))
        .otherwise(Operation::get("{k}.1"));
    assert_eq!(
        client.transact(transaction).await?,
        TransactionOutcome::Failed(vec![OperationResult::Get(None)])
    );

    let before = SystemTime::now();
    let day = Duration::from_secs(86_400);
    client
        .put_with("brief", "v", PutOptions::new().ttl(2 * day).flags(7))
        .await?;
    let entry = client.get_entry("brief").await?.context("no value")?;
    assert!(
        entry.flags == 7
            && entry
                .expires_at
                .is_some_and(|at| at > before + day && at < before + 3 * day)
    );

    client
        .admin()
        .upload_library("echo", "function it(key, value) return value end")
        .await?;
    let map = LuaValue::Map(
        [(
            "list".into(),
            vec![LuaValue::from(1.5), "text".into()].into(),
        )]
        .into(),
    );
    for value in [
        LuaValue::Nil,
        false.into(),
        i64::MAX.into(),
        vec![0xff_u8].into(),
        map,
    ] {
        assert_eq!(client.call("echo.it", "k", [value.clone()]).await?, value);
    }

    let values = vec![
        Value::Null,
        i64::MIN.into(),
        0.5.into(),
        "text".into(),
        vec![0xff_u8].into(),
    ];
    let selected = client
        .database("ada", "main")
        .execute("SELECT ?, ? AS n, ?, ?, ?", values.clone())
        .await?;
    let row = &selected.rows[0];
    assert_eq!(
        (
            row.values(),
            row.get::<i64>("N")?,
            row.get_at::<Option<bool>>(0)?
        ),
        (&values[..], i64::MIN, None)
    );
    assert!(
        row.get::<i32>("n").is_err()
            && row.get::<i64>("other").is_err()
            && row.get_at::<String>(0).is_err()
    );
    Ok(())
}
