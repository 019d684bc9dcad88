//! What a replica knows about its shard's leader.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::node::Node;

/// How long a client should wait if the shard has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A shard's leader, from this replica's point of view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderView {
    /// The newest term that this replica has seen.
    pub term: u64,
    /// When that term was first sent through the channel from which this view comes.
    pub term_known_since: Option<Instant>,
    /// The leader's node; `None` if none is known.
    pub leader: Option<Node>,
    /// Whether this replica leads.
    pub is_here: bool,
    /// Whether there has been no leader for longer than an election takes, for example because a
    /// majority of the replicas is unreachable. In that case, it is pointless to wait for a leader.
    pub is_overdue: bool,
}

impl LeaderView {
    /// Returns the error that redirects a caller: NOT_LEADER with the leader's address, or
    /// NO_LEADER.
    pub fn redirect(&self, shard_id: u32, address_of: impl FnOnce(&Node) -> String) -> Failure {
        match &self.leader {
            Some(node) if !self.is_here => {
                let address = address_of(node);
                let text = format!(
                    "shard {shard_id} is led by node {}; send the request to that node",
                    node.node_id
                );
                Failure::new(Reason::NotLeader, text)
                    .with("leader", &address)
                    .with("leader_node_id", node.node_id)
            }
            _ => Failure::new(
                Reason::NoLeader,
                format!(
                    "shard {shard_id} has no leader at the moment; retry, and check `cirrus \
                     status` if the error persists"
                ),
            )
            .retry_after(RETRY_DELAY),
        }
    }

    /// Stores this view in a channel. Its receivers are only woken if it differs from the last one.
    pub(super) fn send_if_changed(mut self, sender: &watch::Sender<LeaderView>) {
        sender.send_if_modified(|current| {
            self.term_known_since = if self.term == current.term {
                current.term_known_since
            } else {
                Some(Instant::now())
            };
            let has_changed = *current != self;
            *current = self;
            has_changed
        });
    }
}
