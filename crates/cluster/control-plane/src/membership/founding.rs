//! Creates a cluster from nodes that have no data yet.
//!
//! The node with the lowest id is the first to record the cluster's id with the list of these
//! nodes, the founders ([`Founding`]). The others store the same record. Each shard thus begins
//! with all its replicas, and even its first write needs a majority of them, so losing any one node
//! never loses an acknowledged write. Since all nodes start the same groups with the same members,
//! any of them can finish what another node has begun.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, CreateCluster, Founding, GreetRequest};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::{Malformed, Node, Shard, WantedReplica};
use futures::StreamExt as _;
use tokio::time::Instant;

use super::Membership;
use crate::planning::first_voters_max;

const GREET_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds once a founding takes long, which usually means that a founder is
/// down.
const SLOW_PAUSE: Duration = Duration::from_secs(1);
/// For each shard, one founder is responsible for starting the Raft group. The others wait this
/// long before they start it themselves.
const TAKE_OVER_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of replicas whose state is opened at the same time. Opening one mostly means
/// waiting for the disk.
pub(crate) const OPENED_AT_ONCE: usize = 8;
/// How long to wait for links to the other founders before starting the groups anyway.
const LINKS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the founders, in the order of their ids.
fn founders(founding: &Founding) -> Result<Vec<Node>, Failure> {
    let malformed = |error: Malformed| Failure::invalid_field("founding", error.to_string());
    founding
        .nodes
        .iter()
        .cloned()
        .map(|node| Node::try_from(node).map_err(malformed))
        .collect()
}

/// Returns the founders that hold a shard's first replicas.
fn holders(founders: &[Node], shard_id: u32) -> &[Node] {
    &founders[..founders.len().min(first_voters_max(shard_id))]
}

impl Membership {
    /// Returns the plan for a cluster of these nodes, which must include this one and be sorted by
    /// id.
    pub(super) fn founding(
        &self,
        nodes: Vec<Node>,
        closed: bool,
        feature_level: u32,
    ) -> Result<Founding, Failure> {
        let certified_id = self.config.certificate.cluster_id()?;
        Ok(Founding {
            cluster_id: certified_id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>())),
            shard_count: self.config.shard_count,
            nodes: nodes.into_iter().map(Into::into).collect(),
            closed,
            feature_level,
        })
    }

    /// Takes part in creating a cluster. Does nothing if this node already belongs to that cluster.
    pub(super) async fn adopt(self: &Arc<Self>, founding: Founding) -> Result<(), Failure> {
        let identity = self.identity.lock().await;
        if let Some(membership) = self.cluster.info() {
            return match membership.cluster_id == founding.cluster_id {
                true => Ok(()),
                false => Err(Failure::new(
                    Reason::NodeConflict,
                    format!(
                        "node {} belongs to cluster {}",
                        self.cluster.node_id(),
                        membership.cluster_id
                    ),
                )),
            };
        }
        let own = self.replication.node();
        let is_own = |founder: &Node| {
            (founder.node_id, founder.incarnation) == (own.node_id, own.incarnation)
        };
        if !founders(&founding)?.iter().any(is_own) {
            let text = format!(
                "cluster {} was created without node {}",
                founding.cluster_id, own.node_id
            );
            return Err(Failure::new(Reason::NodeConflict, text));
        }
        identity.store_cluster(
            &founding.cluster_id,
            founding.shard_count,
            Some(founding.clone()),
        )?;
        tracing::info!(
            cluster = founding.cluster_id,
            nodes = founding.nodes.len(),
            "founding a cluster"
        );
        if let Some(warning) =
            cirrus_proto::settings::too_many_shards(founding.shard_count, founding.nodes.len())
        {
            tracing::warn!("{warning}");
        }
        self.cluster
            .belong(&founding.cluster_id, founding.shard_count);
        // Do the rest in the background, since the caller may not wait long enough for this node's
        // disk.
        self.complete(founding);
        Ok(())
    }

    /// Creates this node's first replicas, except for those that already exist.
    async fn begin_replicas(&self, founders: &[Node], shard_count: u32) -> Result<(), Failure> {
        let stored = self.replication.stored_shards();
        let missing = (CATALOG_SHARD..=shard_count).filter(|shard_id| !stored.contains(shard_id));
        let begun = missing.map(|shard_id| async move {
            match holders(founders, shard_id)
                .iter()
                .position(|holder| holder.node_id == self.cluster.node_id())
            {
                Some(nth) => self
                    .replication
                    .begin_replica(WantedReplica::founding(shard_id, nth))
                    .await
                    .map(drop),
                None => Ok(()),
            }
        });
        // Try to create all missing replicas, even if one of them fails.
        let begun: Vec<Result<(), Failure>> = futures::stream::iter(begun)
            .buffer_unordered(OPENED_AT_ONCE)
            .collect()
            .await;
        begun.into_iter().collect()
    }

    fn is_created(&self) -> bool {
        let catalog = self.replication.shard(CATALOG_SHARD);
        catalog.is_some_and(|catalog| {
            catalog::cluster(&catalog.view()).is_ok_and(|cluster| cluster.is_some())
        }) && self
            .replication
            .shards()
            .values()
            .all(|shard| shard.leader().borrow().leader.is_some())
    }

    async fn advance(&self, founding: &Founding, began: Instant) -> Result<(), Failure> {
        let founders = founders(founding)?;
        self.begin_replicas(&founders, founding.shard_count).await?;
        let others = founders
            .iter()
            .filter(|other| other.node_id != self.cluster.node_id());
        let invited = others.clone().map(|other| async move {
            let request = GreetRequest {
                from: Some(self.replication.greeting()),
                expected_nodes: self.config.expected_nodes,
                founding: Some(founding.clone()),
            };
            self.peers
                .greet(&other.address, request, GREET_TIMEOUT)
                .await
        });
        for failure in futures::future::join_all(invited)
            .await
            .into_iter()
            .filter_map(Result::err)
        {
            tracing::debug!(%failure, "a founding node does not answer");
        }
        let linked = |other: &&Node| self.replication.connect(other);
        while began.elapsed() < LINKS_TIMEOUT && !others.clone().all(|other| linked(&other)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // A shard that was split off has its members already, even if its replica here is still
        // empty.
        for (shard_id, shard) in self
            .replication
            .shards()
            .into_iter()
            .filter(|(id, _)| *id <= founding.shard_count)
        {
            let holders = holders(&founders, shard_id);
            let begins_it = holders
                .get(shard_id as usize % holders.len().max(1))
                .map(|first| first.node_id);
            if begins_it == Some(self.cluster.node_id()) || began.elapsed() > TAKE_OVER_DELAY {
                shard.initialize(holders).await?;
            }
            if shard_id == CATALOG_SHARD {
                create(&shard, founding).await?;
            }
        }
        Ok(())
    }

    /// Starts the task that takes the remaining steps.
    pub(super) fn complete(self: &Arc<Self>, founding: Founding) {
        self.tasks.start(Completion {
            membership: self.clone(),
            founding,
            began: Instant::now(),
        });
    }
}

/// Repeats the remaining steps until every group on this node has a leader and the catalog
/// describes the cluster.
struct Completion {
    membership: Arc<Membership>,
    founding: Founding,
    began: Instant,
}

impl Task for Completion {
    const NAME: &str = "founding the cluster";
    const CADENCE: Cadence = Cadence::every_ms(100).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        if self.membership.is_created() {
            return Ok(Next::Done);
        }
        if let Err(failure) = self.membership.advance(&self.founding, self.began).await {
            tracing::warn!(%failure, "a step of founding the cluster failed and is tried again");
        }
        Ok(if self.began.elapsed() > TAKE_OVER_DELAY * 2 {
            Next::After(SLOW_PAUSE)
        } else {
            Next::Period
        })
    }
}

/// Writes the cluster's description into the catalog, if this node leads it.
async fn create(catalog: &Shard, founding: &Founding) -> Result<(), Failure> {
    if !catalog.leads() || catalog::cluster(&catalog.view())?.is_some() {
        return Ok(());
    }
    let command = Kind::CreateCluster(CreateCluster {
        founding: Some(founding.clone()),
    });
    catalog
        .execute(Command::own(command), Instant::now() + COMMAND_TIMEOUT)
        .await?;
    tracing::info!(
        cluster = founding.cluster_id,
        shards = founding.shard_count,
        "the cluster exists"
    );
    Ok(())
}
