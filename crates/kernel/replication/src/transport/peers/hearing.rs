//! Passes what is heard on links to `contacts`, and adds this node's own report to its pings.

use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::Peers;
use crate::health::contacts::{Contacts, Direction, Reachability};
use crate::node::Node;

/// A busy link records its messages only this often.
const NOTE_INTERVAL: Duration = Duration::from_millis(100);

/// Listens to one connection.
pub(crate) struct Listener<'p> {
    peers: &'p Peers,
    node_id: u64,
    direction: Direction,
    next_note: Instant,
}

impl Listener<'_> {
    /// Records that a message has arrived. Any message counts, since pings may wait behind large
    /// entries.
    pub(crate) fn note_message(&mut self, now: Instant) {
        // Without TLS, anybody can open a link under any id. Only the nodes of the cluster take up
        // memory.
        if now >= self.next_note && self.peers.node(self.node_id).is_some() {
            self.next_note = now + NOTE_INTERVAL;
            self.peers
                .contacts()
                .note_heard(self.node_id, self.direction, now);
        }
    }

    /// Stores what a ping reports about the peer's links to other nodes. Only entries about nodes
    /// of the cluster are stored, each once, so that a report cannot take up much memory.
    pub(crate) fn note_report(&self, ping: &pb::Ping) {
        let peers = self.peers;
        let now = Instant::now();
        if peers.node(self.node_id).is_none() {
            return;
        }

        let mut report: Vec<pb::Contact> = Vec::new();
        for contact in &ping.contacts {
            let Some(node) = peers.node_or_own(contact.node_id) else {
                continue;
            };
            // A proper report is sorted by id, so this also drops all repetitions.
            if let Some(previous) = report.last()
                && previous.node_id >= contact.node_id
            {
                continue;
            }

            // A node that is reached only through others cannot itself report what it leads.
            if !contact.leads.is_empty()
                && let Reachability::Through(_) = peers.reachability_of(node.node_id)
            {
                peers.leaders.note_passed_on(&node, contact.leads.clone());
            }
            report.push(pb::Contact {
                leads: Default::default(),
                ..contact.clone()
            });
        }
        peers.contacts().note_report(self.node_id, report, now);
    }
}

impl Peers {
    pub(crate) fn contacts(&self) -> MutexGuard<'_, Contacts> {
        self.contacts.lock()
    }

    pub(crate) fn reachability_of(&self, node_id: u64) -> Reachability {
        self.contacts().reachability_of(node_id, Instant::now())
    }

    /// Returns another node of the cluster.
    pub(crate) fn node(&self, node_id: u64) -> Option<Node> {
        self.known
            .lock()
            .get(&node_id)
            .filter(|_| node_id != self.own.node_id)
            .map(|known| known.node.clone())
    }

    /// Returns a node of the cluster, which may be this one.
    fn node_or_own(&self, node_id: u64) -> Option<Node> {
        if node_id == self.own.node_id {
            return Some(self.own.clone());
        }
        self.node(node_id)
    }

    pub(crate) fn listen_to(&self, node_id: u64, direction: Direction) -> Listener<'_> {
        Listener {
            peers: self,
            node_id,
            direction,
            next_note: Instant::now(),
        }
    }

    /// Returns a ping that also reports on this node's links.
    pub(crate) fn ping_to(&self, node_id: u64) -> pb::Ping {
        let contacts =
            self.contacts()
                .report(node_id, |id| self.leaders.led_by(id), Instant::now());
        pb::Ping {
            contacts,
            ..self.ping()
        }
    }
}
