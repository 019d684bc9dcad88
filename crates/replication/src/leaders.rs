//! Which node leads which shard, as the nodes report in their pings. This lets a node route requests to shards that it does not hold.

use std::collections::BTreeMap;

use cirrus_proto::routing::SLOT_COUNT;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node::Node;

/// The shards that a node leads, with their terms.
type Terms = BTreeMap<u32, u64>;

#[derive(Default)]
pub(crate) struct Leaders {
    own: watch::Sender<Terms>,
    /// The last report of each node whose link works.
    reported: Mutex<BTreeMap<u64, (Node, Terms)>>,
    /// When another node last claimed to lead each shard.
    claimed: Mutex<BTreeMap<u32, Instant>>,
}

impl Leaders {
    /// Records the term in which this node leads a shard, or that it does not lead it.
    pub(crate) fn set_own(&self, shard_id: u32, term: Option<u64>) {
        self.own.send_if_modified(|own| match term {
            Some(term) => own.insert(shard_id, term) != Some(term),
            None => own.remove(&shard_id).is_some(),
        });
    }

    pub(crate) fn own(&self) -> watch::Receiver<Terms> {
        self.own.subscribe()
    }

    pub(crate) fn note(&self, node: &Node, terms: Terms) {
        let now = Instant::now();
        self.claimed.lock().extend(terms.range(..=u32::from(SLOT_COUNT)).map(|(shard_id, _)| (*shard_id, now)));
        self.reported.lock().insert(node.node_id, (node.clone(), terms));
    }

    pub(crate) fn expect(&self, shard_id: u32) {
        self.claimed.lock().insert(shard_id, Instant::now());
    }

    pub(crate) fn last_claimed(&self, shard_id: u32) -> Option<Instant> {
        self.claimed.lock().get(&shard_id).copied()
    }

    pub(crate) fn forget(&self, node_id: u64) {
        self.reported.lock().remove(&node_id);
    }

    /// Returns the highest term in which another node claims to lead the shard, and that node.
    pub(crate) fn of(&self, shard_id: u32) -> Option<(u64, Node)> {
        let reported = self.reported.lock();
        let claims = reported.values().filter_map(|(node, terms)| Some((*terms.get(&shard_id)?, node)));
        claims.max_by_key(|(term, _)| *term).map(|(term, node)| (term, node.clone()))
    }
}
