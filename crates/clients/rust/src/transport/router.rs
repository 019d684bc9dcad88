//! Chooses the node for each request. To do this, it keeps the shard map current, and avoids nodes
//! that are down.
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
use cirrus_proto::v1::{StatusRequest, StatusResponse};
use cirrus_proto::{ShardMap, routing};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::HeaderValue;
use parking_lot::RwLock;
use tokio::time::{Instant, timeout};

use crate::transport::attempt::{attempt, deadline_header};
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

struct Table {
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
    /// If the cluster has one node: the address that it advertises, and the node that stands for
    /// it.
    only_node: Option<(String, Arc<Node>)>,
}

impl Table {
    fn shard(&self, route: Route<'_>) -> Option<usize> {
        match route {
            Route::Key(key) => Some(self.map.as_ref()?.shard_of(key) as usize),
            Route::User(user) => self.shard(Route::Key(&routing::key_of_user(user))),
            Route::Catalog => Some(0),
            Route::Any => None,
        }
    }

    fn leader(&self, route: Route<'_>) -> Option<&Arc<Node>> {
        self.leaders.get(self.shard(route)?)?.as_ref()
    }

    fn known(&self, address: &str) -> Option<Arc<Node>> {
        let only = self
            .only_node
            .as_ref()
            .filter(|(advertised, _)| advertised == address);
        only.map(|(_, node)| node)
            .or_else(|| self.nodes.get(address))
            .cloned()
    }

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
                    format!("{cluster_id:?} is no cluster id"),
                )
            })?;
            // This cannot fail, since the cell is new and still empty.
            let _ = cluster.set(value);
        }
        let mut table = Table {
            map: None,
            refreshed: None,
            hinted: BTreeSet::new(),
            leaders: Vec::new(),
            nodes: BTreeMap::new(),
            order: Vec::new(),
            only_node: None,
        };
        for endpoint in &config.endpoints {
            let address = address_of(endpoint);
            if !address.is_empty() {
                table.node(address, &config, &cluster);
            }
        }
        if table.order.is_empty() {
            return Err(ClientError::new(
                tonic::Code::InvalidArgument,
                "no endpoints given",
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

    /// Returns the node for a request. Avoids the node `avoid` if there is another.
    pub(crate) fn choose(
        self: &Arc<Self>,
        route: Route<'_>,
        avoid: Option<&Arc<Node>>,
    ) -> Arc<Node> {
        let avoided = |node: &Arc<Node>| avoid.is_some_and(|avoid| Arc::ptr_eq(avoid, node));
        let table = self.table.read();
        if table
            .refreshed
            .is_some_and(|refreshed| refreshed.elapsed() >= self.config.refresh_interval_max)
        {
            self.refresh_soon();
        }
        match table.leader(route) {
            Some(leader) if !avoided(leader) && !leader.is_suspect() => return Arc::clone(leader),
            None if route == Route::Any => {}
            _ => self.refresh_soon(),
        }
        let start = self.next.fetch_add(1, Ordering::Relaxed);
        let count = table.order.len();
        let in_turn =
            || (0..count).map(|offset| &table.order[(start.wrapping_add(offset)) % count]);
        let chosen = in_turn()
            .find(|node| !avoided(node) && !node.is_suspect() && node.was_reached())
            .or_else(|| in_turn().find(|node| !avoided(node) && !node.is_suspect()))
            .or_else(|| in_turn().find(|node| !avoided(node)))
            .or_else(|| in_turn().next());
        Arc::clone(chosen.expect("invariant: a router has at least one endpoint"))
    }

    /// Stores a hint about the leader of a request's shard.
    pub(crate) fn learn_leader(self: &Arc<Self>, route: Route<'_>, address: &str) {
        if self
            .table
            .read()
            .leader(route)
            .is_some_and(|leader| leader.address() == address)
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
            if !table.hinted.insert(shard) {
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
            let due = router
                .table
                .read()
                .refreshed
                .map(|last| last + router.config.refresh_interval_min);
            if let Some(due) = due {
                tokio::time::sleep_until(due).await;
            }
            if let Err(error) = router.refresh().await {
                tracing::debug!(%error, "the shard map was not refreshed");
            }
            router.refreshing.store(false, Ordering::Release);
        });
    }

    /// Asks several nodes for the shard map. Fails if none of them answers.
    pub(crate) async fn refresh(&self) -> Result<(), ClientError> {
        self.ask(
            NODES_ASKED,
            self.config
                .attempt_timeout
                .min(self.config.connect_timeout * 2),
        )
        .await
    }

    /// Asks all endpoints for the first shard map. Gives nodes that are only slow as long as any
    /// request may take, but fails at once if all of them refuse the connection or the request.
    pub(crate) async fn connect(&self) -> Result<(), ClientError> {
        let deadline = Instant::now() + self.config.timeout;
        // After a shorter pause, a node would only repeat its last failure.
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
            if !(is_unanswered && was_slow && retries.can_retry()) {
                return outcome;
            }
            retries.pause().await;
        }
    }

    /// Asks up to `nodes_max` nodes for the shard map, and gives each of them the time `limit`.
    async fn ask(&self, nodes_max: usize, limit: Duration) -> Result<(), ClientError> {
        let nodes: Vec<Arc<Node>> = {
            let table = self.table.read();
            let start = self.next.fetch_add(1, Ordering::Relaxed);
            let count = table.order.len();
            (0..count.min(nodes_max))
                .map(|offset| Arc::clone(&table.order[(start + offset) % count]))
                .collect()
        };
        let mut asked: FuturesUnordered<_> = nodes
            .iter()
            .map(|node| async move {
                (
                    node,
                    attempt(
                        node,
                        &StatusRequest::default(),
                        limit,
                        deadline_header(limit),
                    )
                    .await,
                )
            })
            .collect();
        let mut answers: Vec<StatusResponse> = Vec::new();
        let mut problem = None;
        loop {
            let next = if answers.is_empty() {
                asked.next().await
            } else {
                timeout(FURTHER_ANSWERS, asked.next()).await.unwrap_or(None)
            };
            match next {
                Some((node, Ok(answer))) => {
                    node.answered();
                    let answer = answer.message;
                    if self.is_of_cluster(&answer) {
                        self.table.write().only_node = match &answer.nodes[..] {
                            [only] if only.node_id == answer.answering_node_id => {
                                Some((only.address.clone(), Arc::clone(node)))
                            }
                            _ => None,
                        };
                        answers.push(answer);
                    }
                }
                Some((node, Err(cause))) => problem = Some(cause.into_error(node.address(), false)),
                None => break,
            }
        }
        self.table.write().refreshed = Some(Instant::now());
        match problem {
            Some(problem) if answers.is_empty() => Err(problem),
            _ => {
                self.adopt(ShardMapView::merge(&answers));
                Ok(())
            }
        }
    }

    /// Whether the answer is from this client's cluster. If the cluster is not known yet, the first
    /// answer determines it.
    fn is_of_cluster(&self, answer: &StatusResponse) -> bool {
        match HeaderValue::from_str(&answer.cluster_id) {
            Ok(found) if !found.is_empty() => *self.cluster.get_or_init(|| found.clone()) == found,
            _ => true,
        }
    }

    fn adopt(&self, view: ShardMapView) {
        let mut table = self.table.write();
        // Keep the map if the answers come from nodes that do not know the last split yet.
        let Some(map) = view
            .map
            .filter(|map| map.shard_count() as usize + 1 >= table.leaders.len())
        else {
            return;
        };
        for address in &view.addresses {
            table.node(address, &self.config, &self.cluster);
        }
        // If a shard has no leader at the moment, keep the last known one. This does no harm, since
        // that node forwards or refuses requests.
        let leaders = (0..=map.shard_count() as usize)
            .map(|shard| match &view.leaders[shard] {
                Some(address) => Some(table.node(address, &self.config, &self.cluster)),
                None => table.leaders.get(shard).cloned().flatten(),
            })
            .collect();
        // Drop nodes that were removed. A later answer or hint brings back one that is still there.
        let stays = |address: &str| {
            view.addresses.is_empty()
                || view.addresses.contains(address)
                || self
                    .config
                    .endpoints
                    .iter()
                    .any(|endpoint| address_of(endpoint) == address)
        };
        table.nodes.retain(|address, _| stays(address));
        table.order.retain(|node| stays(node.address()));
        table.leaders = leaders;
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
