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
use cirrus_proto::{CATALOG_SHARD, Failure, feature_level};
use cirrus_replication::{Malformed, Node, Shard, WantedReplica};
use futures::StreamExt as _;
use tokio::time::Instant;

use super::Membership;
use super::registrar::has_same_data;
use crate::planning::first_voters_max;
use crate::wording::conflict;

const GREET_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two rounds once a founding takes long, which usually means that a founder is
/// down.
const SLOW_PAUSE: Duration = Duration::from_secs(1);
/// For each shard, one founder is responsible for starting the Raft group. The others wait this
/// long before they start it themselves.
const TAKE_OVER_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of replicas whose state is opened at the same time. Opening one mostly means
/// waiting for the disk. By default, a node has nine replicas at most, which should not take turns.
pub(crate) const OPENED_AT_ONCE: usize = 16;
/// How long to wait for links to the other founders before starting the groups anyway.
const LINKS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often these links are checked in the meantime.
const LINKS_CHECK_INTERVAL: Duration = Duration::from_millis(5);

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

/// Returns the id of the holder that starts a shard's group. The holders take turns.
fn responsible_id(holders: &[Node], shard_id: u32) -> Option<u64> {
    let position = (shard_id as usize).checked_rem(holders.len())?;
    Some(holders[position].node_id)
}

/// Refuses to create a cluster at a feature level that an older founder has held too low.
fn check_founding_level(level: u32) -> Result<(), Failure> {
    if level >= feature_level::MIN {
        return Ok(());
    }
    Err(conflict(format!(
        "the cluster would begin at feature level {level}, but this version needs at least {}: \
         start all first nodes with the same version",
        feature_level::MIN
    )))
}

impl Membership {
    /// Returns the plan for a cluster of these nodes, which others may join later. The nodes must
    /// include this one and be sorted by id.
    pub(super) fn founding(
        &self,
        nodes: Vec<Node>,
        feature_level: u32,
    ) -> Result<Founding, Failure> {
        check_founding_level(feature_level)?;
        let certified_id = self.config.certificate.cluster_id()?;
        Ok(Founding {
            cluster_id: certified_id.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>())),
            shard_count: self.config.shard_count,
            nodes: nodes.into_iter().map(Into::into).collect(),
            feature_level,
        })
    }

    /// Takes part in creating a cluster. Does nothing if this node already belongs to that cluster.
    pub(super) async fn adopt(self: &Arc<Self>, founding: Founding) -> Result<(), Failure> {
        let identity = self.identity.lock().await;
        if let Some(membership) = self.path.cluster.info() {
            if membership.cluster_id == founding.cluster_id {
                return Ok(());
            }
            return Err(conflict(format!(
                "node {} belongs to cluster {} already, and cannot be part of a new cluster; \
                 remove the node from --join",
                self.path.cluster.node_id(),
                membership.cluster_id
            )));
        }

        let local = self.path.replication.node();
        let is_founder = founders(&founding)?
            .iter()
            .any(|founder| has_same_data(founder, local));
        if !is_founder {
            return Err(conflict(format!(
                "cluster {} was created without node {}; restart the node with --join and without \
                 --expect to add it to that cluster",
                founding.cluster_id, local.node_id
            )));
        }

        check_founding_level(founding.feature_level)?;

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
        self.path
            .cluster
            .belong(&founding.cluster_id, founding.shard_count);

        // Do the rest in the background, since the caller may not wait long enough for this node's
        // disk.
        self.complete(founding);
        Ok(())
    }

    /// Creates this node's first replicas, except for those that already exist.
    async fn begin_replicas(&self, founders: &[Node], shard_count: u32) -> Result<(), Failure> {
        let stored = self.path.replication.stored_shards();
        let missing = (CATALOG_SHARD..=shard_count).filter(|shard_id| !stored.contains(shard_id));
        let creations = missing.map(|shard_id| self.begin_first_replica(founders, shard_id));

        // Try to create all missing replicas, even if one of them fails.
        let outcomes: Vec<Result<(), Failure>> = futures::stream::iter(creations)
            .buffer_unordered(OPENED_AT_ONCE)
            .collect()
            .await;
        outcomes.into_iter().collect()
    }

    /// Creates this node's replica of a shard, if it is one of the shard's first holders.
    async fn begin_first_replica(&self, founders: &[Node], shard_id: u32) -> Result<(), Failure> {
        let position = holders(founders, shard_id)
            .iter()
            .position(|holder| holder.node_id == self.path.cluster.node_id());
        if let Some(nth) = position {
            let wanted = WantedReplica::founding(shard_id, nth);
            self.path.replication.begin_replica(wanted).await?;
        }
        Ok(())
    }

    /// Whether the catalog describes the cluster, and every group on this node has a leader.
    fn is_created(&self) -> bool {
        let Some(replica) = self.path.replication.shard(CATALOG_SHARD) else {
            return false;
        };
        let is_described = matches!(catalog::cluster(&replica.view()), Ok(Some(_)));
        if !is_described {
            return false;
        }

        let shards = self.path.replication.shards();
        shards
            .values()
            .all(|shard| shard.leader().borrow().leader.is_some())
    }

    /// Makes one attempt to finish creating the cluster: creates this node's replicas, invites the
    /// other founders, starts the Raft groups, and describes the cluster in the catalog. Each of
    /// these steps may be repeated.
    async fn advance(&self, founding: &Founding, began: Instant) -> Result<(), Failure> {
        let founders = founders(founding)?;
        self.begin_replicas(&founders, founding.shard_count).await?;

        let mut others = founders.clone();
        others.retain(|other| other.node_id != self.path.cluster.node_id());
        self.invite(&others, founding).await;
        while began.elapsed() < LINKS_TIMEOUT && !self.connect_to_all(&others) {
            tokio::time::sleep(LINKS_CHECK_INTERVAL).await;
        }

        // A shard that was split off has its members already, even if its replica here is still
        // empty.
        let mut shards = self.path.replication.shards();
        shards.retain(|shard_id, _| *shard_id <= founding.shard_count);
        for (shard_id, shard) in shards {
            let holders = holders(&founders, shard_id);
            let is_responsible =
                responsible_id(holders, shard_id) == Some(self.path.cluster.node_id());
            if is_responsible || began.elapsed() > TAKE_OVER_DELAY {
                shard.initialize(holders).await?;
            }
            if shard_id == CATALOG_SHARD {
                create(&shard, founding).await?;
            }
        }
        Ok(())
    }

    /// Sends the plan to the other founders. Those that do not answer get it in the next round.
    async fn invite(&self, others: &[Node], founding: &Founding) {
        let mut greetings = Vec::new();
        for other in others {
            let request = GreetRequest {
                expected_nodes: self.config.expected_nodes,
                founding: Some(founding.clone()),
                ..GreetRequest::default()
            };
            greetings.push(
                self.path
                    .peers
                    .greet(&other.address, request, GREET_TIMEOUT),
            );
        }

        for answer in futures::future::join_all(greetings).await {
            if let Err(failure) = answer {
                tracing::debug!(%failure, "a founding node does not answer");
            }
        }
    }

    /// Opens the links to these nodes, up to the first that does not work yet. Returns whether all
    /// of them work.
    fn connect_to_all(&self, nodes: &[Node]) -> bool {
        nodes.iter().all(|node| self.path.replication.connect(node))
    }

    /// Starts the background task that finishes creating the cluster.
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
            tracing::warn!(%failure, "a step of creating the cluster failed; retrying");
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
