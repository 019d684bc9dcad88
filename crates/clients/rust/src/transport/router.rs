//! Chooses the node for each request. To do this, it keeps the shard map current, and avoids nodes
//! that are down or slow.
//!
//! The client learns the shards' leaders from `Cluster.Status` and, between refreshes, from hints
//! in the nodes' answers. This information need not be correct, since every node forwards requests
//! to the leader that it knows. If the client has the wrong leader, the request takes one more hop.
//! If the client knows no leader, it picks any node that seems to be up.
//!
//! Behind a container's published port, the addresses that nodes advertise may lead nowhere, or to
//! another cluster. So the client prefers nodes that it has reached before, and reaches a cluster's
//! only node where it first did.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::ShardMap;
use cirrus_proto::feature_level::{self, ClusterLevel};
use cirrus_proto::v1::{StatusRequest, StatusResponse};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::HeaderValue;
use parking_lot::RwLock;
use tokio::time::{Instant, timeout};

use crate::transport::attempt::{AttemptLimits, attempt};
use crate::transport::connection::ClusterName;
use crate::transport::node::{Node, REDIAL_PAUSE};
use crate::transport::request::Route;
use crate::transport::shard_map::ShardMapView;
use crate::{ClientConfig, ClientError};

/// Maximum number of nodes that are asked for their status at the same time.
const NODES_ASKED: usize = 5;
/// How long to wait for further answers after the first one, which may come from a deposed leader.
const FURTHER_ANSWERS: Duration = Duration::from_millis(30);

pub(crate) struct Router {
    config: Arc<ClientConfig>,
    /// The id of the client's cluster. It never changes once it is known, so that the client
    /// notices if a node of another cluster takes over an address.
    cluster: ClusterName,
    table: RwLock<Table>,
    /// Picks the node for the next request whose shard has no known leader. Such requests use the
    /// nodes in turn.
    next: AtomicUsize,
    /// Whether a refresh is running or scheduled.
    refreshing: AtomicBool,
}

#[derive(Default)]
struct Table {
    /// The highest feature level that a node has reported; 0 if none has.
    feature_level: u32,
    map: Option<ShardMap>,
    /// When the last refresh ended, with or without success.
    refreshed: Option<Instant>,
    /// The leader of each shard, beginning with the catalog.
    leaders: Vec<Option<Arc<Node>>>,
    /// The shards whose leaders were changed by a hint since the last refresh.
    hinted: BTreeSet<usize>,
    /// The cluster's nodes and the caller's endpoints, by address.
    nodes: BTreeMap<String, Arc<Node>>,
    /// The same nodes as a list, to use them in turn.
    order: Vec<Arc<Node>>,
    /// The addresses of the nodes that were slow at the last refresh.
    slow_addresses: BTreeSet<String>,
    /// Whether the cluster has withheld its nodes' addresses, as it does from end users.
    hides_addresses: bool,
    /// Set if the cluster has one node.
    only_node: Option<OnlyNode>,
}

/// A cluster's only node. The client may reach it at another address than it advertises.
struct OnlyNode {
    advertised_address: String,
    node: Arc<Node>,
}

impl Table {
    fn shard(&self, route: Route<'_>) -> Option<usize> {
        match route {
            Route::Key(key) => Some(self.map.as_ref()?.shard_of(key) as usize),
            Route::User(user) => Some(self.map.as_ref()?.shard_of_user(user) as usize),
            Route::Catalog => Some(0),
            Route::Any => None,
        }
    }

    fn leader(&self, route: Route<'_>) -> Option<&Arc<Node>> {
        self.leaders.get(self.shard(route)?)?.as_ref()
    }

    /// Returns the node at this address, if the table has it.
    fn known(&self, address: &str) -> Option<Arc<Node>> {
        if let Some(only) = &self.only_node
            && only.advertised_address == address
        {
            return Some(Arc::clone(&only.node));
        }
        self.nodes.get(address).cloned()
    }

    /// Returns the node at this address, and adds it to the table if it is new.
    fn node(
        &mut self,
        address: &str,
        config: &Arc<ClientConfig>,
        cluster: &ClusterName,
    ) -> Arc<Node> {
        if let Some(node) = self.known(address) {
            return node;
        }
        let node = Arc::new(Node::new(address, config, cluster));
        self.nodes.insert(address.to_owned(), Arc::clone(&node));
        self.order.push(Arc::clone(&node));
        node
    }
}

impl Router {
    pub(crate) fn new(config: Arc<ClientConfig>) -> Result<Self, ClientError> {
        let cluster = ClusterName::default();
        if let Some(cluster_id) = &config.cluster_id {
            let value = HeaderValue::from_str(cluster_id).map_err(|_| {
                ClientError::new(
                    tonic::Code::InvalidArgument,
                    format!(
                        "{cluster_id:?} is not a valid cluster id; copy the id from `cirrus \
                         status`"
                    ),
                )
            })?;
            // This cannot fail, since the cell is new and still empty.
            let _ = cluster.set(value);
        }

        let mut table = Table::default();
        for endpoint in &config.endpoints {
            let address = address_of(endpoint);
            if !address.is_empty() {
                table.node(address, &config, &cluster);
            }
        }
        if table.order.is_empty() {
            return Err(ClientError::new(
                tonic::Code::InvalidArgument,
                "no endpoints given; pass the address of at least one node, such as 127.0.0.1:7100",
            ));
        }

        Ok(Router {
            config,
            cluster,
            table: RwLock::new(table),
            next: AtomicUsize::new(0),
            refreshing: AtomicBool::new(false),
        })
    }

    /// Returns the shard of a request, if it has one and the map is known.
    pub(crate) fn shard(&self, route: Route<'_>) -> Option<usize> {
        self.table.read().shard(route)
    }

    /// Returns the node for a request. Avoids the node `avoid` if there is another.
    pub(crate) fn choose(
        self: &Arc<Self>,
        route: Route<'_>,
        avoid: Option<&Arc<Node>>,
    ) -> Arc<Node> {
        let avoided = |node: &Arc<Node>| avoid.is_some_and(|avoid| Arc::ptr_eq(avoid, node));
        let table = self.table.read();
        if let Some(refreshed) = table.refreshed
            && refreshed.elapsed() >= self.config.refresh_interval_max
        {
            self.refresh_soon();
        }

        match table.leader(route) {
            Some(leader) if !avoided(leader) && !leader.is_suspect() => return Arc::clone(leader),
            // The request belongs to no shard, so the lack of a leader calls for no refresh.
            None if route == Route::Any => {}
            // No refresh would find the leader.
            None if table.hides_addresses => {}
            // The leader is unknown or in doubt, so the map may be out of date.
            _ => self.refresh_soon(),
        }

        // Every node can forward the request, so use the nodes in turn. Each further search drops
        // one condition, in case no node meets them all.
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let count = table.order.len();
        let in_turn = || (0..count).map(|offset| &table.order[start.wrapping_add(offset) % count]);
        let is_usable = |node: &Arc<Node>| !avoided(node) && !node.is_suspect();
        let is_proven = |node: &Arc<Node>| is_usable(node) && node.was_reached();
        let is_slow = |node: &Arc<Node>| table.slow_addresses.contains(node.address());
        let chosen = in_turn()
            .find(|node| is_proven(node) && !is_slow(node))
            .or_else(|| in_turn().find(|node| is_proven(node)))
            .or_else(|| in_turn().find(|node| is_usable(node)))
            .or_else(|| in_turn().find(|node| !avoided(node)))
            .or_else(|| in_turn().next());
        Arc::clone(chosen.expect("invariant: a router has at least one endpoint"))
    }

    /// Stores a hint about the leader of a request's shard.
    pub(crate) fn learn_leader(self: &Arc<Self>, route: Route<'_>, address: &str) {
        // If the hint names the leader that is known already, avoid the write lock.
        if let Some(leader) = self.table.read().leader(route)
            && leader.address() == address
        {
            return;
        }

        let mut table = self.table.write();
        if let Some(shard) = table.shard(route)
            && shard < table.leaders.len()
        {
            let node = table.node(address, &self.config, &self.cluster);
            table.leaders[shard] = Some(node);
            // If the hints contradict each other, the shard has probably been split, and its halves
            // have different leaders.
            let is_first_hint = table.hinted.insert(shard);
            if !is_first_hint {
                self.refresh_soon();
            }
        }
    }

    /// Returns the node at `address`, even if the shard map does not contain it.
    pub(crate) fn node(&self, address: &str) -> Arc<Node> {
        if let Some(node) = self.table.read().known(address) {
            return node;
        }
        self.table
            .write()
            .node(address, &self.config, &self.cluster)
    }

    /// Returns the address of the leader of a key's shard, if it is known.
    pub(crate) fn leader_address(&self, key: &[u8]) -> Option<String> {
        self.table
            .read()
            .leader(Route::Key(key))
            .map(|leader| leader.address().to_owned())
    }

    /// Returns the addresses of all known nodes and endpoints.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.table.read().nodes.keys().cloned().collect()
    }

    /// Returns the number of data shards, or 0 until it is known.
    pub(crate) fn shard_count(&self) -> u32 {
        self.table
            .read()
            .map
            .as_ref()
            .map_or(0, ShardMap::shard_count)
    }

    pub(crate) fn shard_map(&self) -> Option<ShardMap> {
        self.table.read().map.clone()
    }

    /// Starts to refresh the shard map in the background, unless a refresh is already pending.
    /// Keeps a minimum time between refreshes.
    pub(crate) fn refresh_soon(self: &Arc<Self>) {
        if self.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        let router = Arc::clone(self);
        tokio::spawn(async move {
            let last_refresh = router.table.read().refreshed;
            if let Some(last_refresh) = last_refresh {
                tokio::time::sleep_until(last_refresh + router.config.refresh_interval_min).await;
            }
            if let Err(error) = router.refresh().await {
                tracing::debug!(%error, "the shard map was not refreshed");
            }
            router.refreshing.store(false, Ordering::Release);
        });
    }

    /// Asks several nodes for the shard map. Fails if none of them answers.
    pub(crate) async fn refresh(&self) -> Result<(), ClientError> {
        let config = &self.config;
        let limit = config.attempt_timeout.min(config.connect_timeout * 2);
        self.ask(NODES_ASKED, limit).await
    }

    /// Fetches the first shard map from all endpoints. Retries until the client's timeout if the
    /// nodes may only be slow, but fails at once if all of them refuse the connection or the
    /// request.
    pub(crate) async fn connect(&self) -> Result<(), ClientError> {
        let deadline = Instant::now() + self.config.timeout;
        // Within `REDIAL_PAUSE`, `Node::dial` would only return its last failure again.
        let mut retries = RetryPolicy::fixed(REDIAL_PAUSE)
            .with_margin(self.config.connect_timeout)
            .start_until(deadline);
        loop {
            let began = Instant::now();
            let outcome = self
                .ask(usize::MAX, deadline.saturating_duration_since(began))
                .await;

            let is_unanswered = outcome.as_ref().is_err_and(|error| error.failure.is_none());
            let was_slow = began.elapsed() >= self.config.connect_timeout;
            let may_only_be_slow = is_unanswered && was_slow;
            if !may_only_be_slow || !retries.can_retry() {
                return outcome;
            }
            retries.pause().await;
        }
    }

    /// Asks up to `nodes_max` nodes for the shard map, and gives each of them the time `limit`.
    async fn ask(&self, nodes_max: usize, limit: Duration) -> Result<(), ClientError> {
        let nodes = self.next_nodes(nodes_max);
        let mut pending: FuturesUnordered<_> = nodes
            .iter()
            .map(|node| async move {
                let request = StatusRequest::default();
                let outcome = attempt(node, &request, AttemptLimits::fixed(limit)).await;
                (node, outcome)
            })
            .collect();

        let mut answers: Vec<StatusResponse> = Vec::new();
        let mut last_error = None;
        loop {
            // Once there is an answer, do not wait long for nodes that may be down.
            let next = if answers.is_empty() {
                pending.next().await
            } else {
                timeout(FURTHER_ANSWERS, pending.next())
                    .await
                    .unwrap_or(None)
            };
            let Some((node, outcome)) = next else {
                break;
            };
            match outcome {
                Ok(answer) => {
                    node.answered();
                    if self.is_of_cluster(&answer.message) {
                        self.update_only_node(node, &answer.message);
                        self.note_feature_level(answer.message.feature_level);
                        answers.push(answer.message);
                    }
                }
                Err(cause) => last_error = Some(cause.into_error(node.address(), false)),
            }
        }

        self.table.write().refreshed = Some(Instant::now());
        if answers.is_empty()
            && let Some(error) = last_error
        {
            return Err(error);
        }
        self.adopt(ShardMapView::merge(&answers));
        Ok(())
    }

    fn note_feature_level(&self, level: u32) {
        let mut table = self.table.write();
        table.feature_level = table.feature_level.max(level);
    }

    /// Fails with CHANGE_REFUSED if the cluster has not reached this feature level.
    pub(crate) async fn check_has_level(&self, needed: u32) -> Result<(), ClientError> {
        if self.table.read().feature_level >= needed {
            return Ok(());
        }

        // The upgrade may have been finalized since the last refresh.
        Box::pin(self.refresh()).await?;
        match self.table.read().feature_level {
            feature_level::UNKNOWN => Ok(()),
            level => Ok(ClusterLevel::Known(level).require(needed)?),
        }
    }

    /// Returns up to `nodes_max` nodes, beginning with the one whose turn it is.
    fn next_nodes(&self, nodes_max: usize) -> Vec<Arc<Node>> {
        let table = self.table.read();
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let count = table.order.len();
        (0..count.min(nodes_max))
            .map(|offset| Arc::clone(&table.order[(start + offset) % count]))
            .collect()
    }

    /// Remembers whether `node` is the cluster's only node, according to its own status.
    fn update_only_node(&self, node: &Arc<Node>, status: &StatusResponse) {
        let only_node = match &status.nodes[..] {
            [only] if only.node_id == status.answering_node_id => Some(OnlyNode {
                advertised_address: only.address.clone(),
                node: Arc::clone(node),
            }),
            _ => None,
        };
        self.table.write().only_node = only_node;
    }

    /// Whether the answer is from this client's cluster. If the cluster is not known yet, the first
    /// answer determines it.
    fn is_of_cluster(&self, answer: &StatusResponse) -> bool {
        match HeaderValue::from_str(&answer.cluster_id) {
            Ok(found) if !found.is_empty() => {
                let expected = self.cluster.get_or_init(|| found.clone());
                *expected == found
            }
            // A node that has not joined a cluster yet names none.
            _ => true,
        }
    }

    /// Replaces the map, the leaders and the nodes with those that a refresh has found.
    fn adopt(&self, view: ShardMapView) {
        let mut table = self.table.write();
        let Some(map) = view.map else {
            return;
        };
        // Keep the map if the answers come from nodes that do not know the last split yet.
        let shards_with_catalog = map.shard_count() as usize + 1;
        if shards_with_catalog < table.leaders.len() {
            return;
        }

        for address in &view.addresses {
            table.node(address, &self.config, &self.cluster);
        }

        // If a shard has no leader at the moment, keep the last known one. This does no harm, since
        // that node forwards or refuses requests.
        let leaders = (0..shards_with_catalog)
            .map(|shard| match &view.leaders[shard] {
                Some(address) => Some(table.node(address, &self.config, &self.cluster)),
                None => table.leaders.get(shard).cloned().flatten(),
            })
            .collect();

        // Drop nodes that were removed. A later answer or hint brings back one that is still there.
        let stays = |address: &str| {
            let mut endpoints = self.config.endpoints.iter();
            let is_endpoint = endpoints.any(|endpoint| address_of(endpoint) == address);
            let may_be_member = view.addresses.is_empty() || view.addresses.contains(address);
            is_endpoint || may_be_member
        };
        table.nodes.retain(|address, _| stays(address));
        table.order.retain(|node| stays(node.address()));

        table.leaders = leaders;
        table.hides_addresses = view.addresses.is_empty();
        table.slow_addresses = view.slow_addresses;
        table.hinted.clear();
        table.map = Some(map);
    }
}

fn address_of(endpoint: &str) -> &str {
    endpoint
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn router(endpoints: &[&str]) -> Arc<Router> {
        Arc::new(Router::new(Arc::new(ClientConfig::new(endpoints.iter().copied()))).unwrap())
    }

    fn view(leaders: &[Option<&str>]) -> ShardMapView {
        ShardMapView {
            map: Some(ShardMap::even(leaders.len() as u32 - 1)),
            leaders: leaders
                .iter()
                .map(|leader| leader.map(str::to_owned))
                .collect(),
            addresses: leaders
                .iter()
                .flatten()
                .map(|leader| (*leader).to_owned())
                .collect(),
            slow_addresses: BTreeSet::new(),
        }
    }

    #[tokio::test]
    async fn requests_go_to_the_leader_of_their_shard_and_round_it_when_told() {
        let router = router(&["http://a:1", "b:1"]);
        router.adopt(view(&[Some("a:1"), Some("b:1")]));
        assert_eq!(router.choose(Route::Catalog, None).address(), "a:1");
        let leader = router.choose(Route::Key(b"k"), None);
        assert_eq!(leader.address(), "b:1");
        assert_eq!(
            router.choose(Route::Key(b"k"), Some(&leader)).address(),
            "a:1"
        );
    }

    #[tokio::test]
    async fn hints_and_refreshes_replace_leaders_and_add_nodes() {
        let router = router(&["a:1"]);
        // The shard map is still empty, so the hint cannot be stored for a shard.
        router.learn_leader(Route::Key(b"k"), "c:1");
        assert_eq!(router.choose(Route::Key(b"k"), None).address(), "a:1");
        router.adopt(view(&[Some("a:1"), Some("b:1")]));
        router.learn_leader(Route::Key(b"k"), "c:1");
        assert_eq!(router.leader_address(b"k").as_deref(), Some("c:1"));
        router.adopt(view(&[Some("a:1"), None]));
        assert_eq!(
            router.leader_address(b"k").as_deref(),
            Some("c:1"),
            "no leader now: the last one known"
        );
        router.adopt(view(&[Some("a:1"), Some("b:1")]));
        assert_eq!(router.leader_address(b"k").as_deref(), Some("b:1"));
        assert_eq!(
            router.addresses(),
            ["a:1", "b:1"],
            "the third node is no longer in the cluster"
        );
    }

    #[tokio::test]
    async fn an_answer_from_outside_of_the_cluster_does_not_erase_the_map() {
        let router = router(&["a:1"]);
        router.adopt(view(&[Some("a:1"), Some("a:1"), Some("a:1")]));
        router.adopt(ShardMapView::merge(&[StatusResponse::default()]));
        assert_eq!(router.shard_count(), 2);
    }

    #[test]
    fn a_client_without_endpoints_is_refused() {
        assert!(Router::new(Arc::new(ClientConfig::new([" "]))).is_err());
    }
}
