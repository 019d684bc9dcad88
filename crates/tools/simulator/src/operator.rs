//! The operator, who creates a cluster, or grows it from one node to three and five and shrinks it
//! again while the faults go on.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{
    DrainNodeRequest, InitClusterRequest, NodeState, RemoveNodeRequest, SplitShardsRequest,
};
use cirrus_tests::placement::check_replicated;
use cirrus_tests::wait::within;
use rand::seq::IndexedRandom as _;

use crate::host::Settings;
use crate::progress::{PATIENCE, Progress};

const PAUSE: Duration = Duration::from_secs(1);

/// Creates the cluster with three requests at once, which go to different nodes. Only one cluster
/// may come of that.
pub(crate) async fn init(client: &Client) -> Result<()> {
    let request = || {
        within(PATIENCE, "the cluster is created", async || {
            Ok(client
                .admin()
                .init_cluster(InitClusterRequest::default())
                .await?
                .cluster_id)
        })
    };
    let (first, second, third) = tokio::try_join!(request(), request(), request())?;
    ensure!(
        first == second && second == third,
        "the requests created clusters {first}, {second} and {third}"
    );
    Ok(())
}

/// Grows the cluster to three nodes and to five. Then removes two random nodes, each after a drain,
/// after its death, or as it is.
pub(crate) async fn resize(client: Client, progress: Arc<Progress>) {
    let operator = Operator { client, progress };
    for added in [[2, 3], [4, 5]] {
        operator.progress.in_service.lock().extend(added);
        operator.wait_replicated().await;
        operator
            .progress
            .has_three_nodes
            .store(true, Ordering::Relaxed);
    }
    for _ in 0..2 {
        let node_id = operator
            .progress
            .node_ids()
            .choose(&mut rand::rng())
            .copied()
            .unwrap_or_default();
        match rand::random_range(0..3) {
            0 => operator.drain(node_id).await,
            1 => operator.let_die(node_id).await,
            // The node is removed while it still runs and has replicas.
            _ => {}
        }
        operator.remove(node_id).await;
    }
    *operator.progress.operator_waits_for.lock() = None;
}

/// Asks for the splits of a run, and to drain one of four nodes, at random times until the world
/// has healed. Does not wait for the results.
pub(crate) async fn rearrange(client: &Client, settings: &Settings, progress: &Progress) {
    let mut shard_count = settings.shards;
    let mut must_drain = settings.nodes == 4;
    let request = DrainNodeRequest {
        node_id: rand::random_range(1..=4),
        ..Default::default()
    };
    while !progress.is_healed.load(Ordering::Relaxed) {
        tokio::time::sleep(PAUSE.mul_f64(rand::random())).await;
        // Any request may fail during a fault.
        if shard_count < settings.shards + settings.splits && rand::random_ratio(1, 3) {
            let split = SplitShardsRequest {
                shard_count: shard_count + 1,
                ..Default::default()
            };
            if client.admin().split_shards(split).await.is_ok() {
                shard_count += 1;
            }
        } else if must_drain && rand::random_ratio(1, 3) {
            let answer = client.admin().drain_node(request).await;
            must_drain = answer.is_err();
        }
    }
}

struct Operator {
    client: Client,
    progress: Arc<Progress>,
}

impl Operator {
    /// Repeats a step until it succeeds. The world limits the time.
    async fn insist<T>(&self, what: &str, step: impl AsyncFn() -> Result<T>) {
        tracing::info!("the operator waits until {what}");
        while let Err(error) = step().await {
            *self.progress.operator_waits_for.lock() = Some(format!("{what}: {error:#}"));
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn wait_replicated(&self) {
        let node_ids = self.progress.node_ids();
        self.insist(&format!("the data is on nodes {node_ids:?}"), async || {
            check_replicated(&self.client, &node_ids).await
        })
        .await;
    }

    /// Drains a node, and destroys it as soon as the cluster reports it as drained.
    async fn drain(&self, node_id: u64) {
        self.insist(&format!("node {node_id} is drained"), async || {
            let plan = self
                .client
                .admin()
                .drain_node(DrainNodeRequest {
                    node_id,
                    ..Default::default()
                })
                .await?
                .plan
                .context("no plan")?;
            ensure!(
                plan.get_nodes(node_id) == Some(NodeState::Drained),
                "{plan:?}"
            );
            Ok(())
        })
        .await;
        metrics::counter!("operator_drains").increment(1);
        self.progress.in_service.lock().remove(&(node_id as usize));
    }

    /// Lets a node die for good, and waits until the cluster has healed without any command.
    async fn let_die(&self, node_id: u64) {
        *self.progress.dying.lock() = Some(node_id as usize);
        self.insist(&format!("node {node_id} has died"), async || {
            ensure!(
                self.progress.dying.lock().is_none(),
                "the cluster would not survive that yet"
            );
            Ok(())
        })
        .await;
        self.wait_replicated().await;
        metrics::counter!("operator_deaths").increment(1);
    }

    async fn remove(&self, node_id: u64) {
        self.insist(&format!("node {node_id} is removed"), async || {
            let plan = self
                .client
                .admin()
                .remove_node(RemoveNodeRequest {
                    node_id,
                    ..Default::default()
                })
                .await?
                .plan
                .context("no plan")?;
            ensure!(!plan.nodes.contains_key(&node_id), "{plan:?}");
            Ok(())
        })
        .await;
        // Until it is switched off, the removed node still receives requests.
        tokio::time::sleep(PAUSE * rand::random_range(0..5)).await;
        self.progress.in_service.lock().remove(&(node_id as usize));
    }
}
