//! Which node leads which shard, as the nodes report in their pings. This lets a node route
//! requests to shards that it does not hold.

use std::collections::BTreeMap;

use cirrus_proto::routing::SLOT_COUNT;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::health::contacts::REPORT_AGE_MAX;
use crate::node::Node;

/// The shards that a node leads, with their terms.
type Terms = BTreeMap<u32, u64>;

#[derive(Default)]
pub(crate) struct Leaders {
    own: watch::Sender<Terms>,
    /// The last report of each node whose link works, or whose report a third node has passed on.
    reported: Mutex<BTreeMap<u64, Report>>,
    /// When another node last claimed to lead each shard.
    claimed: Mutex<BTreeMap<u32, Instant>>,
}

struct Report {
    node: Node,
    terms: Terms,
    /// Set if the report was passed on. Otherwise it counts until its link ends.
    expires: Option<Instant>,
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
        self.store(Report {
            node: node.clone(),
            terms,
            expires: None,
        });
    }

    /// Stores what a third node says about a node that this one does not reach.
    pub(crate) fn note_passed_on(&self, node: &Node, terms: Terms) {
        self.store(Report {
            node: node.clone(),
            terms,
            expires: Some(Instant::now() + REPORT_AGE_MAX),
        });
    }

    /// Returns the shards that a node has itself reported to lead.
    pub(crate) fn led_by(&self, node_id: u64) -> Terms {
        let reported = self.reported.lock();
        reported
            .get(&node_id)
            .filter(|report| report.expires.is_none())
            .map(|report| report.terms.clone())
            .unwrap_or_default()
    }

    fn store(&self, report: Report) {
        let now = Instant::now();
        self.claimed.lock().extend(
            report
                .terms
                .range(..=u32::from(SLOT_COUNT))
                .map(|(shard_id, _)| (*shard_id, now)),
        );
        self.reported.lock().insert(report.node.node_id, report);
    }

    pub(crate) fn expect(&self, shard_id: u32) {
        self.claimed.lock().insert(shard_id, Instant::now());
    }

    pub(crate) fn last_claimed(&self, shard_id: u32) -> Option<Instant> {
        self.claimed.lock().get(&shard_id).copied()
    }

    pub(crate) fn forget(&self, node_id: u64) {
        self.reported
            .lock()
            .retain(|id, report| *id != node_id || report.expires.is_some());
    }

    /// Returns the highest term in which another node claims to lead the shard, and that node.
    pub(crate) fn of(&self, shard_id: u32) -> Option<(u64, Node)> {
        let reported = self.reported.lock();
        let current = reported.values().filter(|report| {
            report
                .expires
                .is_none_or(|expires| Instant::now() < expires)
        });
        let claims =
            current.filter_map(|report| Some((*report.terms.get(&shard_id)?, &report.node)));
        claims
            .max_by_key(|(term, _)| *term)
            .map(|(term, node)| (term, node.clone()))
    }
}
