//! `cirrus kubernetes pre-upgrade`: runs with the new version before Helm changes anything. If it fails, Helm gives up.

use cirrus_client::ClientError;
use cirrus_client::v1::RemoveNodeRequest;
use cirrus_proto::settings::REPLICATION_FACTOR;

use super::pod::Pod;
use crate::arguments::Global;
use crate::commands::cluster::{plan, settings};
use crate::commands::upgrade::unsupported_level;
use crate::failure::CommandError;
use crate::output;

pub(super) async fn run(global: &Global, name: &str, replicas: u64) -> Result<(), CommandError> {
    let asked = async {
        let client = global.client().await?;
        Ok::<_, ClientError>((client.admin().status().await?, client))
    };
    let (status, client) = match asked.await {
        Ok((status, client)) if !status.nodes.is_empty() => (status, client),
        // The upgrade may be what repairs the cluster. Each pod still checks for itself before it stops.
        other => {
            let problem = other.map_or_else(|error| error.message, |(status, _)| status.not_ready);
            return Ok(output::line(format!("Nothing was checked, since the cluster does not answer: {problem}"))?);
        }
    };
    if let Some(problem) = unsupported_level(status.feature_level) {
        return Err(CommandError::local(problem));
    }
    let is_surplus =
        |address: &str| Pod::at(address).is_some_and(|pod| pod.stateful_set == name && pod.ordinal >= replicas);
    let surplus: Vec<u64> =
        status.nodes.iter().filter(|node| is_surplus(&node.address)).map(|node| node.node_id).collect();
    if surplus.is_empty() {
        return Ok(output::line("The upgrade can begin.")?);
    }
    // The cluster would only refuse the node that is one too many, after it has begun to remove the others.
    let settings = client.admin().get_settings().await?.versions.pop().unwrap_or_default();
    let factor = settings::value(&settings, &REPLICATION_FACTOR).unwrap_or_default();
    let staying = (status.nodes.len() - surplus.len()) as u64;
    if staying < factor {
        return Err(CommandError::local(format!(
            "replicas: {staying} nodes are too few for {factor} replicas of each shard"
        )));
    }
    for node_id in &surplus {
        client.admin().remove_node(RemoveNodeRequest { node_id: *node_id, ..Default::default() }).await?;
    }
    plan::wait(global, &client, |plan| {
        let mut members = surplus.iter().filter_map(|node_id| Some((node_id, plan.get_nodes(*node_id)?))).peekable();
        let is_pending = members.peek().is_some();
        match members.find(|(_, state)| !state.is_leaving() && !plan.incomplete) {
            Some((node_id, _)) => Err(CommandError::local(format!("the removal of node {node_id} was cancelled"))),
            None => Ok(is_pending.then(|| plan::remaining(plan))),
        }
    })
    .await?;
    Ok(output::line(format!("Nodes {surplus:?} are removed. The upgrade can begin."))?)
}
