//! `cirrus bench kv` checks each answer, so a run without errors shows that its workload does what
//! it says.

use anyhow::ensure;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_an_error() -> TestResult {
    let (cluster, _) = TestCluster::with_shape(1, 2).await?;
    let cirrus = cluster.command_line();
    let measure = async |operation| {
        // It runs for several seconds, because one write on a busy machine may take a second.
        let small = [
            "--clients",
            "2",
            "--keys",
            "200",
            "--idle-watchers",
            "3",
            "--seconds",
            "4",
            "--warmup-seconds",
            "0",
        ];
        let report = cirrus
            .json(
                &[
                    &["bench", "kv", "--op", operation, "--idle-live-queries", "2"][..],
                    &small,
                ]
                .concat(),
            )
            .await?;
        ensure!(
            report["operations"].as_u64() > Some(0) && report["errors"] == serde_json::json!({}),
            "{report}"
        );
        Ok(())
    };
    tokio::try_join!(
        measure("scan"),
        measure("sql-update"),
        measure("queue"),
        measure("watch"),
        measure("ycsb-d"),
        measure("ycsb-e"),
        measure("ycsb-f")
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_transfers_are_compared_with_calls_within_one_shard() -> TestResult {
    let cluster = TestCluster::with_shape(1, 4).await?.0;
    let small = ["--clients", "4", "--keys", "2"];
    let arguments = [
        "bench",
        "kv",
        "--op",
        "transfer",
        "--seconds",
        "2",
        "--warmup-seconds",
        "0",
    ];
    let report = cluster
        .command_line()
        .json(&[&arguments[..], &small].concat())
        .await?;
    assert!(
        report["baseline"]["ratio"].as_f64() > Some(0.0)
            && report["errors"] == serde_json::json!({}),
        "{report}"
    );
    let accounts = cluster
        .client(true)
        .await?
        .scan_prefix("bench/account/")
        .collect()
        .await?;
    let balances = accounts
        .iter()
        .map(|account| Ok(std::str::from_utf8(&account.value)?.parse::<i64>()?));
    assert_eq!(
        (accounts.len(), balances.sum::<anyhow::Result<i64>>()?),
        (2, 0)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_separate_clients_change_their_cart() -> TestResult {
    let cluster = TestCluster::with_shape(1, 1).await?.0;
    let load = ["--clients", "4", "--keys", "1", "--separate-connections"];
    let brief = ["--seconds", "4", "--warmup-seconds", "0"];
    let arguments = [&["bench", "kv", "--op", "cart"][..], &load, &brief].concat();
    let report = cluster.command_line().json(&arguments).await?;
    assert_eq!(report["errors"], serde_json::json!({}));

    let client = cluster.client(true).await?;
    let carts = client.scan_prefix("bench/cart/").collect().await?;
    let cart: serde_json::Value = serde_json::from_slice(&carts[0].value)?;
    let pieces = cart["items"][6]["count"].as_u64();
    assert!(pieces > report["operations"].as_u64(), "{cart} {report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_at_a_fixed_rate_every_arrival_is_accounted_for() -> TestResult {
    let cluster = TestCluster::with_shape(1, 4).await?.0;
    for operation in ["put", "call", "transfer"] {
        let load = ["--rate", "20", "--deadline-ms", "60000"];
        let brief = ["--seconds", "1", "--warmup-seconds", "0"];
        let arguments = [&["bench", "kv", "--op", operation][..], &load, &brief].concat();
        let report = cluster.command_line().json(&arguments).await?;
        assert!(
            report["offered_per_second"] == 20.0
                && report["useful_per_second"] == 20.0
                && report["has_kept_rate"] == true
                && report["elections"].is_u64(),
            "{report}"
        );
    }
    Ok(())
}
