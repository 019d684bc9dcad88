//! A shard can require that its leader's replica of the catalog has reached a certain log index.
//! The leader accepts such a requirement only if its replica has reached the index already. An
//! index that the catalog never reaches would block the shard's calls and databases forever.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::node_client::NodeClient as Internal;
use cirrus_proto::internal::v1::{
    Command, ExecuteRequest, RequireCatalog, RunSchedule, execute_request,
};
use cirrus_proto::{Failure, Reason};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use tonic::{Request, Status};

/// Sends a command to a node as another node would.
async fn execute(address: &str, shard_id: u32, kind: Kind) -> Result<(), Status> {
    let mut node = Internal::connect(format!("http://{address}"))
        .await
        .unwrap();
    let command = Command::own(kind);
    let mut request = Request::new(ExecuteRequest {
        shard_id,
        kind: Some(execute_request::Kind::Command(command)),
    });
    request.set_timeout(Duration::from_secs(20));
    node.execute(request).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_a_node_is_told() -> TestResult {
    let cluster = TestCluster::three_nodes().await?;
    cluster.wait_spread().await?;
    let status = cluster.status().await?;
    let key = &keys_of_shard(&status, 1, "k", 1)[0];
    let leader = cluster.leader_of_shard(1).await?;
    let node = cluster.node(leader)?;
    node.upload("library", "function f(key) return 'ran' end")
        .await?;

    for catalog_index in [1_000_000, u64::MAX] {
        for kind in [
            Kind::RequireCatalog(RequireCatalog {
                catalog_index,
                ..Default::default()
            }),
            Kind::RunSchedule(RunSchedule {
                name: "none".to_owned(),
                catalog_index,
                forget: true,
                slots: None,
            }),
        ] {
            let refused = execute(&node.address, 1, kind).await.unwrap_err();
            let failure = Failure::from_status(&refused).unwrap_or_else(|| panic!("{refused:?}"));
            assert_eq!(failure.reason, Reason::NotReady, "{failure}");
        }
        assert_eq!(
            node.call("library.f", key, &[]).await?,
            b"ran",
            "after index {catalog_index}"
        );
    }
    // The leader accepts an index that the catalog has already reached.
    execute(
        &node.address,
        1,
        Kind::RequireCatalog(RequireCatalog {
            catalog_index: 1,
            ..Default::default()
        }),
    )
    .await?;
    assert_eq!(node.call("library.f", key, &[]).await?, b"ran");
    Ok(())
}
