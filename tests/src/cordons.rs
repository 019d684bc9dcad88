//! Cordons, which keep the users who wait for a restore out of new transactions.

use anyhow::Result;
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::{Command, CordonUsers, ExecuteRequest, command, execute_request};

use crate::cluster::TestCluster;

/// Replaces or renews the cordon around some users, as a restore does. The cluster must have one
/// node and one data shard.
///
/// # Errors
/// If the node refuses the command.
pub async fn cordon(cluster: &TestCluster, users: &[&'static str]) -> Result<()> {
    let cordon = command::Kind::CordonUsers(CordonUsers {
        restore_id: 2,
        users: users.iter().map(|user| (*user).into()).collect(),
        revokes: false,
    });
    let request = ExecuteRequest {
        shard_id: 1,
        kind: Some(execute_request::Kind::Command(Command::own(cordon))),
    };
    let mut leader = NodeClient::connect(format!("http://{}", cluster.endpoint(1)?)).await?;
    leader.execute(request).await?;
    Ok(())
}
