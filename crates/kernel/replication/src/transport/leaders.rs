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

impl Report {
    fn is_passed_on(&self) -> bool {
        self.expires.is_some()
    }

    fn has_expired(&self) -> bool {
        self.expires
            .is_some_and(|expires| Instant::now() >= expires)
    }
}

impl Leaders {
    /// Records the term in which this node leads a shard, or that it does not lead it.
    pub(crate) fn set_own(&self, shard_id: u32, term: Option<u64>) {
        // Wake the watchers only after a real change, since each of them then sends a ping.
        self.own.send_if_modified(|own| match term {
            Some(term) => own.insert(shard_id, term) != Some(term),
            None => own.remove(&shard_id).is_some(),
        });
    }

    pub(crate) fn own(&self) -> watch::Receiver<Terms> {
        self.own.subscribe()
    }

    /// Stores which shards a node has reported to lead on its own link.
    pub(crate) fn note(&self, node: &Node, terms: Terms) {
        self.store(Report {
            node: node.clone(),
            terms,
            expires: None,
        });
    }

    /// Stores which shards `node` leads, as reported by a third node, because this node has no
    /// working link to `node`. Such a report expires unless it is repeated.
    pub(crate) fn note_passed_on(&self, node: &Node, terms: Terms) {
        self.store(Report {
            node: node.clone(),
            terms,
            expires: Some(Instant::now() + REPORT_AGE_MAX),
        });
    }

    /// Returns the shards that a node has itself reported to lead.
    pub(crate) fn led_by(&self, node_id: u64) -> Terms {
        match self.reported.lock().get(&node_id) {
            Some(report) if !report.is_passed_on() => report.terms.clone(),
            _ => Terms::new(),
        }
    }

    /// Replaces a node's report, and records that its shards have just been claimed.
    fn store(&self, report: Report) {
        let now = Instant::now();
        // Claims are never removed, so ignore the ids that no shard can have.
        let valid_terms = report.terms.range(..=u32::from(SLOT_COUNT));
        let claims = valid_terms.map(|(shard_id, _)| (*shard_id, now));
        self.claimed.lock().extend(claims);

        self.reported.lock().insert(report.node.node_id, report);
    }

    /// Treats a new shard as if it had just been claimed, which gives it time for an election.
    pub(crate) fn expect(&self, shard_id: u32) {
        self.claimed.lock().insert(shard_id, Instant::now());
    }

    pub(crate) fn last_claimed(&self, shard_id: u32) -> Option<Instant> {
        self.claimed.lock().get(&shard_id).copied()
    }

    /// Drops a node's report because its link has ended. One that was passed on does not depend on
    /// that link, and stays.
    pub(crate) fn forget(&self, node_id: u64) {
        self.reported
            .lock()
            .retain(|id, report| *id != node_id || report.is_passed_on());
    }

    /// Returns the highest term in which another node claims to lead the shard, and that node.
    pub(crate) fn of(&self, shard_id: u32) -> Option<(u64, Node)> {
        let reported = self.reported.lock();
        let mut highest: Option<(u64, &Node)> = None;
        for report in reported.values().filter(|report| !report.has_expired()) {
            let Some(&term) = report.terms.get(&shard_id) else {
                continue;
            };
            if highest.is_none_or(|(highest_term, _)| term >= highest_term) {
                highest = Some((term, &report.node));
            }
        }
        highest.map(|(term, node)| (term, node.clone()))
    }
}
