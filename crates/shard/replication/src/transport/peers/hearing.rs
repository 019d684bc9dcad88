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

    /// Stores the report in a ping.
    pub(crate) fn note_report(&self, ping: &pb::Ping) {
        let peers = self.peers;
        let now = Instant::now();
        if peers.node(self.node_id).is_none() {
            return;
        }
        let mut report: Vec<pb::Contact> = Vec::new();
        for contact in &ping.contacts {
            let node = peers
                .node(contact.node_id)
                .or_else(|| (contact.node_id == peers.own.node_id).then(|| peers.own.clone()));
            let Some(node) = node.filter(|_| {
                report
                    .last()
                    .is_none_or(|last| last.node_id < contact.node_id)
            }) else {
                continue;
            };
            if !contact.leads.is_empty()
                && matches!(
                    peers.reachability_of(node.node_id),
                    Reachability::Through(_)
                )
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
