//! While a user waits for a restore, no timer changes that user, and none fails for that reason.

use anyhow::ensure;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::cordons::cordon;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;

const LATER: &str = "
function arm(user, counted)
    timer.set('soon', 0, 'later.count', counted)
    return 'ok'
end
function count(user, counted)
    kv.incr('{' .. counted .. '}.count')
end";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_of_a_cordoned_user_and_those_that_write_to_it_wait_for_the_cordon() -> TestResult {
    let (cluster, _) = TestCluster::with_shape(1, 1).await?;
    let node = cluster.node(1)?;
    node.upload("later", LATER).await?;

    // Timers get their turns in the order of their times, so eve's is the last.
    for (user, counted) in [("bob", "bob"), ("ada", "bob"), ("eve", "eve")] {
        cordon(&cluster, &["bob"]).await?;
        node.call("later.arm", user, &[counted]).await?;
    }
    eventually("eve's timer has run", async || {
        cordon(&cluster, &["bob"]).await?;
        ensure!(node.value("{eve}.count").await?.is_some());
        Ok(())
    })
    .await?;
    assert_eq!(node.value("{bob}.count").await?, None);

    let retrying = ["proc", "timers", "--state", "retrying"];
    let listed = cluster.command_line().succeeds(&retrying).await?;
    assert!(!listed.contains("later.count"), "{listed}");

    cordon(&cluster, &[]).await?;
    eventually("both timers have run once", async || {
        let count = node.value("{bob}.count").await?;
        ensure!(count.as_deref() == Some(b"2"), "{count:?}");
        Ok(())
    })
    .await?;
    Ok(())
}
