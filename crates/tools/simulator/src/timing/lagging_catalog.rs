//! A shard gets a new leader whose catalog lacks a release, after the old leader has migrated a
//! database to that release's schema. The shard does not require the release yet, so only the
//! database's version can keep the old library from running on the new schema.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ChangeRelease, ReleaseVerdict};
use cirrus_proto::v1::{DeployRequest, ReleaseOutcome, ReleaseReport};
use cirrus_proto::{CATALOG_SHARD, Reason};
use cirrus_tests::node_client::reason;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::{SHARD, others};
use crate::progress::PATIENCE;
use crate::workloads::releases::{call, deploy_request};

const USER: &str = "ada";
/// By then, all running replicas have applied a change, and the leaders have stopped moving.
const SETTLING_TIME: Duration = Duration::from_secs(5);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?.with_timeout(PATIENCE);
    deploy(cluster, &client, deploy_request(1, 1))?;
    check_runs(cluster, &client, 1)?;
    let second_release = approve_second_release(cluster, &client)?;
    cluster.run_for(SETTLING_TIME)?;

    let leader = cluster.leader_of(SHARD)?;
    let successor = others(leader)
        .into_iter()
        .find(|id| !cluster.leads(*id, CATALOG_SHARD))
        .context("two nodes lead the catalog")?;
    cluster.host(successor).controls().stall_catalog();
    cluster.run_for(SETTLING_TIME)?;

    commit_without_propagation(cluster, leader, second_release)?;
    cluster.run_for(SETTLING_TIME)?;
    // This call migrates the database.
    check_runs(cluster, &client, 2)?;

    replace_leader(cluster, leader, successor)?;
    check_refuses(cluster, successor)?;

    // Only a restart lets the stalled catalog catch up.
    cluster.kill(successor, false);
    cluster.start_again(&[leader, successor])?;
    check_runs(cluster, &client, 2)
}

fn deploy(cluster: &mut Cluster, client: &Client, request: DeployRequest) -> Result<ReleaseReport> {
    let client = client.clone();
    Ok(cluster.block_on(async move { client.admin().deploy(request).await })??)
}

/// Runs the checks of the second release, and returns the command that commits it.
fn approve_second_release(cluster: &mut Cluster, client: &Client) -> Result<ChangeRelease> {
    let request = DeployRequest {
        dry_run: true,
        ..deploy_request(2, 2)
    };
    let report = deploy(cluster, client, request.clone())?;
    ensure!(report.outcome() == ReleaseOutcome::Planned, "{report:?}");

    let verdict = ReleaseVerdict {
        approved: report.plan,
        // The checks have seen one release.
        epoch: 1,
        ..ReleaseVerdict::default()
    };
    Ok(ChangeRelease {
        change: request.project.map(Change::Deploy),
        author: request.author,
        verdict: Some(verdict),
        ..ChangeRelease::default()
    })
}

/// Acts like a deploy that dies after its commit, before it has made the shards require it.
fn commit_without_propagation(
    cluster: &mut Cluster,
    id: usize,
    release: ChangeRelease,
) -> Result<()> {
    let node = cluster.node(id).context("the node is off")?;
    let kind = Kind::ChangeRelease(Box::new(release));
    cluster.block_on_node(id, async move {
        let deadline = Instant::now() + PATIENCE;
        node.router().change_catalog(kind, deadline).await.map(drop)
    })??;
    Ok(())
}

/// Hands the shard over, and kills its old leader, so that the shard cannot return there.
fn replace_leader(cluster: &mut Cluster, leader: usize, successor: usize) -> Result<()> {
    let shard = cluster
        .node(leader)
        .and_then(|node| node.replication().shard(SHARD))
        .context("the leader has no replica")?;
    cluster.block_on_node(leader, async move {
        shard.transfer_leader(successor as u64, PATIENCE).await
    })??;

    cluster.kill(leader, false);
    cluster.within(PATIENCE, "the lagging node leads", |cluster| {
        cluster.leads(successor, SHARD)
    })
}

fn check_runs(cluster: &mut Cluster, client: &Client, edition: i64) -> Result<()> {
    let client = client.clone();
    let ran = cluster.block_on(async move { call(&client, USER, USER).await })??;
    ensure!(
        ran == Some(edition.into()),
        "a call has run {ran:?} instead of edition {edition}"
    );
    Ok(())
}

/// Checks that a call is refused because of its database's version. Any other refusal would mean
/// that the scenario has not reached the state that it is about.
fn check_refuses(cluster: &mut Cluster, id: usize) -> Result<()> {
    let node = cluster.client(id, PATIENCE)?;
    let outcome =
        cluster.block_on(async move { node.call("shipped.check", USER, &[USER]).await })?;
    let refusal = outcome
        .err()
        .context("the lagging node has served a call")?;

    let is_about_version = refusal.message().contains("catalog lacks version 2");
    ensure!(
        reason(&refusal) == Some(Reason::NotReady) && is_about_version,
        "the call was not refused for its database's version: {refusal:?}"
    );
    Ok(())
}
