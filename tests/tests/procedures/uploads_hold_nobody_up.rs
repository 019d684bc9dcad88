//! A library never delays other clients or uses up a node's memory, however slow its source is to
//! compile.
#![allow(clippy::unwrap_used)]

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Result;
use cirrus_proto::Reason;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::outcome::TestResult;

const WRITERS: usize = 16;
const MIB: u64 = 1024 * 1024;

/// Returns a source that concatenates constants into 64 MB of strings. In an earlier version, the
/// compiler evaluated these expressions, and each upload of such a source stopped all writes for
/// seconds.
fn joined_constants() -> String {
    let mut source = format!("local a = {:?}\nlocal t = {{", "x".repeat(4000));
    for number in 0..16_000 {
        write!(source, "a..'{number:x}',").unwrap();
    }
    source + "}\nfunction size(key) return #t end"
}

/// Returns the longest time that one of the writers waited for an answer while `meanwhile` ran.
async fn longest_gap(
    cluster: &TestCluster,
    meanwhile: impl Future<Output = ()>,
) -> Result<Duration> {
    let stop = Arc::new(AtomicBool::new(false));
    let client = cluster.client(true).await?;
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let client = client.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut longest = Duration::ZERO;
                while !stop.load(Relaxed) {
                    let began = Instant::now();
                    client
                        .put(format!("writer{writer}"), "value")
                        .await
                        .unwrap();
                    longest = longest.max(began.elapsed());
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                longest
            })
        })
        .collect();
    meanwhile.await;
    stop.store(true, Relaxed);
    let mut longest = Duration::ZERO;
    for writer in writers {
        longest = longest.max(writer.await?);
    }
    Ok(longest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn of_sources_that_the_compiler_would_take_long_for() -> TestResult {
    let cluster = TestCluster::three_nodes().await?;
    cluster.wait_spread().await?;
    let node = NodeClient::new(&cluster.endpoint(1)?, Duration::from_secs(60))?;
    node.upload("small", "function f(key) return 1 end").await?;
    let undisturbed = longest_gap(&cluster, tokio::time::sleep(Duration::from_secs(3))).await?;
    let resident = |node_id| cluster.resident_bytes(node_id);
    let before = [resident(1)?, resident(2)?, resident(3)?];

    let source = joined_constants();
    let mut uploads = 0;
    let gap = longest_gap(&cluster, async {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(10) {
            // Loading the library takes about as much memory as a call may use, so the node may
            // refuse it.
            if let Err(refused) = node.upload("large", source.as_str()).await {
                assert_eq!(
                    reason(&refused),
                    Some(Reason::LibraryInvalid),
                    "{refused:?}"
                );
            }
            uploads += 1;
        }
    })
    .await?;
    eprintln!("{uploads} uploads: the longest gap is {gap:?}, without them {undisturbed:?}");
    assert!(
        gap < Duration::from_secs(1) + 3 * undisturbed,
        "{gap:?}, without uploads {undisturbed:?}"
    );
    for (node_id, before) in (1..).zip(before) {
        let grown = resident(node_id)?.saturating_sub(before) / MIB;
        eprintln!("node {node_id} grew by {grown} MiB");
        assert!(grown < 300, "node {node_id} grew by {grown} MiB");
    }
    Ok(())
}
