//! A restore, and the requests that its cordon refuses, leave users the room that their quotas give
//! them.

use anyhow::Result;
use cirrus_proto::Reason;
use cirrus_tests::backups::moment;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::cordons::cordon;
use cirrus_tests::node_client::reason;
use cirrus_tests::outcome::TestResult;

/// One such value fits into ada's quota, and two do not.
const VALUE_BYTES: usize = 60_000;

const SHOP: &str = "
function buy(buyer, seller, size)
    kv.put('{' .. buyer .. '}.goods', string.rep('x', tonumber(size)))
    return kv.incr(seller)
end";

async fn cluster_with_quota() -> Result<TestCluster> {
    let (cluster, _) = TestCluster::with_shape(1, 1).await?;
    let quota = ["quota", "set", "ada", "--bytes", "100KB"];
    cluster.command_line().succeeds(&quota).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_restore_removes_makes_room_at_once() -> TestResult {
    let cluster = cluster_with_quota().await?;
    let node = cluster.node(1)?;
    cluster.begin_archive().await?;
    let at_first = moment().await?.to_string();
    node.put("{ada}.junk", vec![b'x'; VALUE_BYTES]).await?;

    let restore = ["restore-user", "ada", "--at", &at_first];
    cluster.command_line().succeeds(&restore).await?;
    node.put("{ada}.goods", vec![b'x'; VALUE_BYTES]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_cordon_refuses_takes_no_room() -> TestResult {
    let cluster = cluster_with_quota().await?;
    let node = cluster.node(1)?;
    node.upload("shop", SHOP).await?;

    let size = VALUE_BYTES.to_string();
    for _ in 0..3 {
        cordon(&cluster, &["bob"]).await?;
        let outcome = node.call("shop.buy", "ada", &["bob", &size]).await;
        let refusal = outcome.as_ref().err().and_then(reason);
        assert_eq!(refusal, Some(Reason::DatabaseBusy), "{outcome:?}");
    }
    node.put("{ada}.other", vec![b'x'; VALUE_BYTES]).await?;
    Ok(())
}
