//! Brings a node into a cluster: the node returns to its own cluster, creates a new one, or joins
//! an existing one.
//!
//! | the node's data directory | its command line | what the node does |
//! | --- | --- | --- |
//! | belongs to a cluster | anything, but see below | returns to that cluster, and registers its address |
//! | belongs to none | `--expect 1`, or no `--node-id` | creates a one-node cluster |
//! | belongs to none | `--expect N --join A,…` | joins the cluster of those nodes, or creates one with them after all N have answered |
//! | belongs to none | `--join A,…` | joins the cluster of those nodes, or waits until an operator creates it (`init`) |
//!
//! The last command line serves for a node's first start, for every restart, and for the start
//! after any nodes have lost their disks. The command line of a single node would create a second
//! cluster after such a loss, so a node that has it admits no other node, and does not return to a
//! cluster that has others.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::{JoinResponse, NodeIdentity};
use cirrus_proto::{Failure, Reason, counted, feature_level};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::Membership;
use super::discovery::{Discovery, NO_EXPECTATION};
use super::founding::OPENED_AT_ONCE;
use super::registrar::{COMMAND_TIMEOUT, GREET_TIMEOUT, HOLDER_ANSWERS, TAKEN_ID};
use crate::wording::conflict;

/// How long a node keeps trying to join while its id seems to be in use. The id may belong to an
/// earlier process of this node: after that process was killed, the cluster may need a few seconds
/// to notice.
const REFUSED_MAX: Duration = Duration::from_secs(20);

impl Membership {
    /// Starts the replicas in the data directory, if it belongs to a cluster.
    ///
    /// # Errors
    /// INTERNAL if a replica cannot be opened; NODE_CONFLICT if the cluster has other nodes, and
    /// this node's command line is that of a single node.
    pub async fn resume(self: &Arc<Self>, identity: NodeIdentity) -> Result<(), Failure> {
        if identity.cluster_id.is_empty() {
            return Ok(());
        }
        self.path
            .cluster
            .belong(&identity.cluster_id, identity.shard_count);

        let shard_ids = self.path.replication.stored_shards().into_iter();
        let starts = shard_ids.map(|shard_id| self.path.replication.start_shard(shard_id));
        futures::stream::iter(starts)
            .buffer_unordered(OPENED_AT_ONCE)
            .try_for_each(|_| async { Ok(()) })
            .await?;
        self.registrar.check_may_resume()?;

        // The node may have stopped before the founding was complete.
        if let Some(founding) = identity.founding {
            self.complete(founding);
        }
        tracing::info!(
            cluster = identity.cluster_id,
            starts = self.path.replication.node().starts,
            "resumed"
        );
        if self.config.expected_nodes > 1 && !self.config.needs_tls {
            tracing::warn!(
                "if all nodes lose their disks, --expect lets them create a second, empty \
                 cluster; remove --expect from the command line"
            );
        }
        self.tasks.start(Registering {
            membership: self.clone(),
        });
        Ok(())
    }

    /// Starts to create or join a cluster, unless the node belongs to one.
    pub fn start(self: &Arc<Self>) {
        self.tasks.start(Joining {
            membership: self.clone(),
            refused_since: None,
        });
    }

    /// Makes one attempt to create or join a cluster.
    async fn attempt(self: &Arc<Self>) -> Result<(), Failure> {
        let config = &self.config;
        if config.join.is_empty() {
            let nodes = vec![self.path.replication.node().clone()];
            let founding = self.founding(nodes, config.founding_level)?;
            return self.adopt(founding).await;
        }

        let found = Discovery::ask(&self.path.peers, &config.join, config.expected_nodes).await;
        if found.cluster_id(config.encrypts)?.is_none() {
            return self.found_with(&found).await;
        }

        // A cluster that is too old should not register this node. But with TLS, only registered
        // nodes get a status, so the check may have to follow the registration.
        let is_level_checked = match self.check_cluster_level(&found).await {
            Ok(()) => true,
            Err(failure) if failure.reason == Reason::NodeConflict => return Err(failure),
            Err(_) => false,
        };
        let joined = self.ask_to_join(found.members()).await?;
        if !is_level_checked {
            self.check_cluster_level(&found).await?;
        }
        self.enter_cluster(joined).await
    }

    /// Checks that some member reports a supported feature level. Members of an older version would
    /// admit this node at any level, and a member that is still catching up may report an old one.
    async fn check_cluster_level(&self, found: &Discovery) -> Result<(), Failure> {
        let mut last_failure =
            waiting("waiting for a node that has the catalog (the cluster's metadata)".to_owned());
        for address in found.members() {
            match self
                .path
                .peers
                .feature_level_at(address, GREET_TIMEOUT)
                .await
            {
                Ok(feature_level::UNKNOWN) => {}
                Ok(level) => match feature_level::incompatibility(level) {
                    Some(problem) => last_failure = conflict(problem),
                    None => return Ok(()),
                },
                Err(_) if last_failure.reason == Reason::NodeConflict => {}
                Err(failure) => last_failure = failure,
            }
        }
        Err(last_failure)
    }

    /// Creates a cluster with the nodes that answered, if all expected ones did and this node has
    /// the lowest id.
    async fn found_with(self: &Arc<Self>, found: &Discovery) -> Result<(), Failure> {
        let expected = self.config.expected_nodes;
        check_all_expect(found, expected)?;

        let local = self.path.replication.node();
        let nodes = found.nodes(local)?;
        let ids: Vec<u64> = nodes.iter().map(|node| node.node_id).collect();
        // The other nodes get this list in answers to their greetings, and compare it with theirs.
        self.found_nodes.lock().clone_from(&ids);
        if nodes.len() != expected as usize {
            return Err(waiting(format!(
                "this node has --expect {expected}, but --join lists {}, including this node; the \
                 numbers must match",
                counted(nodes.len(), "node")
            )));
        }
        check_all_have_found(found, &ids)?;

        let lowest_id = ids[0];
        if lowest_id != local.node_id {
            let text = format!("waiting for node {lowest_id} to create the cluster");
            return Err(waiting(text));
        }

        let feature_level = found.feature_level(self.config.founding_level);
        let founding = self.founding(nodes, feature_level)?;
        self.adopt(founding).await
    }

    /// Asks the nodes, one by one, to register this node. If all fail, a refusal takes precedence
    /// over a failure to connect.
    async fn ask_to_join(
        &self,
        addresses: impl Iterator<Item = &str>,
    ) -> Result<JoinResponse, Failure> {
        let mut last_failure = Failure::new(
            Reason::NoLeader,
            "no other node is known; list the cluster's nodes in --join",
        );
        for address in addresses {
            match self.path.peers.join(address, COMMAND_TIMEOUT).await {
                Ok(joined) => return Ok(joined),
                Err(_) if last_failure.reason == Reason::NodeConflict => {}
                Err(failure) => last_failure = failure,
            }
        }
        Err(last_failure)
    }

    /// Records the cluster that has admitted this node, unless the node has entered one in the
    /// meantime.
    async fn enter_cluster(self: &Arc<Self>, joined: JoinResponse) -> Result<(), Failure> {
        let identity = self.identity.lock().await;
        if self.path.cluster.info().is_some() {
            return Ok(());
        }
        let JoinResponse {
            cluster_id,
            shard_count,
        } = joined;
        identity.store_cluster(&cluster_id, shard_count, None)?;
        // The catalog's leader then finds this node in the catalog and sends it entries, which
        // starts its replica.
        self.path.cluster.belong(&cluster_id, shard_count);
        tracing::info!(cluster = cluster_id, "joined a cluster");
        Ok(())
    }

    /// Registers in the catalog that this node has started, and at which address. First greets the
    /// nodes of `--join`: if the addresses of all nodes have changed, they have no other way to
    /// find each other.
    async fn register_start(&self) -> Result<(), Failure> {
        let found = Discovery::ask(&self.path.peers, &self.config.join, NO_EXPECTATION).await;

        let local = self.path.replication.node();
        let members = self.path.cluster.members();
        let mut addresses = Vec::new();
        for member in members.values() {
            if member.node_id != local.node_id {
                addresses.push(member.address.clone());
            }
        }
        let is_only_member = addresses.is_empty() && members.contains_key(&local.node_id);
        if is_only_member {
            self.registrar.register(local.clone()).await?;
            return self.warn_of_other_clusters(&found);
        }

        // Without the catalog, a node knows only the addresses that it was started with.
        addresses.extend_from_slice(&self.config.join);
        self.ask_to_join(addresses.iter().map(String::as_str))
            .await?;
        Ok(())
    }

    /// Warns if `--join` names nodes of another cluster. The only node of a cluster is ready
    /// without them, so its operator could believe that it has joined them.
    fn warn_of_other_clusters(&self, found: &Discovery) -> Result<(), Failure> {
        let own_cluster = self.path.cluster.require_info()?;
        for address in found.members_of_other_clusters(&own_cluster.cluster_id) {
            tracing::warn!(
                "the node at {address} belongs to another cluster than this node's data, and \
                 clusters cannot be merged. To join that cluster, move this node's data directory \
                 aside, and start the node again"
            );
        }
        Ok(())
    }
}

/// Creates the failure that says what a node waits for before it can be in a cluster.
fn waiting(text: String) -> Failure {
    Failure::new(Reason::NotReady, text)
}

/// Checks that this node has an `--expect`, and that all nodes have answered with the same one.
fn check_all_expect(found: &Discovery, expected: u32) -> Result<(), Failure> {
    let silent = found.silent();
    let hint = found.tls_hint();
    if expected == 0 {
        return Err(waiting(format!(
            "none of the nodes in --join belongs to a cluster ({} do not answer){hint}. \
             To create a new cluster, run `cirrus cluster init`",
            silent.len()
        )));
    }
    if !silent.is_empty() {
        return Err(waiting(format!(
            "waiting for {expected} nodes to create a cluster; no answer from {}{hint}",
            silent.join(", ")
        )));
    }

    for (address, answer) in found.answers() {
        if answer.expected_nodes != expected {
            return Err(waiting(format!(
                "the node at {address} has --expect {}, but this node has --expect {expected}; \
                 use the same value on all nodes",
                answer.expected_nodes
            )));
        }
    }
    Ok(())
}

/// Checks that all nodes have found the nodes with these ids. If they had found different sets,
/// they could create two clusters.
fn check_all_have_found(found: &Discovery, ids: &[u64]) -> Result<(), Failure> {
    for (address, answer) in found.answers() {
        let their_ids = answer.found_node_ids.as_slice();
        if their_ids.is_empty() {
            return Err(waiting(format!(
                "waiting until the node at {address} has found all other nodes"
            )));
        }
        if their_ids != ids {
            return Err(waiting(format!(
                "the node at {address} found nodes {their_ids:?}, but this node found {ids:?}; \
                 --join must name the same nodes everywhere"
            )));
        }
    }
    Ok(())
}

/// Creates or joins a cluster, retrying until that works. Gives up if another node keeps running
/// under the same id. Otherwise, this node would take that node's place as soon as that node
/// stopped.
struct Joining {
    membership: Arc<Membership>,
    /// Since when all attempts have failed because the node's id is taken.
    refused_since: Option<Instant>,
}

impl Joining {
    /// Notes why an attempt has failed. Returns how long the id has been taken; zero if it is not.
    fn note_refusal(&mut self, failure: &Failure) -> Duration {
        if !failure.metadata.contains_key(TAKEN_ID) {
            self.refused_since = None;
            return Duration::ZERO;
        }
        let since = self.refused_since.get_or_insert_with(Instant::now);
        since.elapsed()
    }
}

impl Task for Joining {
    const NAME: &str = "joining a cluster";
    const CADENCE: Cadence = Cadence::every_ms(100).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        if self.membership.path.cluster.info().is_some() {
            return Ok(Next::Done);
        }
        let Err(failure) = self.membership.attempt().await else {
            return Ok(Next::Period);
        };

        let refused_for = self.note_refusal(&failure);
        if failure.metadata.contains_key(HOLDER_ANSWERS) || refused_for > REFUSED_MAX {
            tracing::error!(
                reason = failure.message,
                "giving up joining the cluster; fix the cause, and restart this node"
            );
            self.membership.path.cluster.set_waits_for(format!(
                "{}. This node does not try to join again until it is restarted",
                failure.message
            ));
            return Ok(Next::Done);
        }
        Err(failure)
    }

    /// Logs each reason only once, since it may persist until somebody starts another node.
    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        if has_changed && let Some(failure) = failure {
            tracing::warn!(reason = failure.message, "not in a cluster yet");
            self.membership
                .path
                .cluster
                .set_waits_for(failure.message.clone());
        }
    }
}

/// Registers the start of a node that returns to its cluster.
struct Registering {
    membership: Arc<Membership>,
}

impl Task for Registering {
    const NAME: &str = "registering this start";
    const CADENCE: Cadence = Cadence::every_ms(1000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        self.membership.register_start().await?;
        Ok(Next::Done)
    }

    fn report(&mut self, failure: Option<&Failure>, has_changed: bool) {
        match failure {
            Some(failure) if failure.reason == Reason::NodeConflict && has_changed => {
                tracing::warn!(
                    reason = failure.message,
                    "another node refuses to register this node"
                );
            }
            Some(failure) => tracing::debug!(%failure, "this node is not registered yet; retrying"),
            None => {}
        }
    }
}
