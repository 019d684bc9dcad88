//! Refuses commands for which a shard's nodes have no disk space.

use std::time::Duration;

use cirrus_engine::sessions::{self, Admission};
use cirrus_engine::{ShardHead, Space, Transaction, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::{Failure, Reason};

use super::Shard;

/// How long clients should wait before they retry. This is long, since somebody has to free some disk space first.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Shard {
    /// Refuses a command with DISK_FULL if this leader or a majority of the voters has no space for the data.
    pub(super) fn check_space(&self, command: &Command) -> Result<(), Failure> {
        let peers = self.links().peers();
        let (space, own_id) = (peers.space(), peers.own().node_id);
        if space.low_nodes(own_id).is_empty() || describe(command).properties().space == Space::NotNeeded {
            return Ok(());
        }
        if !space.is_low() && !peers.is_majority_short_of_space(&self.report().voters) || self.has_reply(command) {
            return Ok(());
        }
        let text = format!(
            "the disks of the nodes with shard {} are nearly full; this attempt wrote nothing, and deletions are still possible",
            self.id
        );
        Err(Failure::new(Reason::DiskFull, text).retry_after(RETRY_DELAY))
    }

    /// Whether the shard has already stored a reply to this request. If so, the client must get that reply again.
    fn has_reply(&self, command: &Command) -> bool {
        let view = self.view();
        let Ok(head) = ShardHead::load(&view) else { return false };
        let admitted = sessions::admit(&mut Transaction::new(&view, head, &self.limits.get()), command);
        matches!(admitted, Ok(Admission::Repeat(_)))
    }
}
