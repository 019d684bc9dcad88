//! Notices a leader whose log contradicts what this replica has committed. That only happens if a majority has lost acknowledged entries.
//!
//! openraft takes every entry up to the committed index for its own, without comparing the terms. It would apply the leader's later entries
//! on top of a different history, and so overwrite the last copy of the lost writes.

use std::sync::atomic::Ordering;

use super::Shard;
use crate::raft::types::{AppendRequest, LogId};

impl Shard {
    /// Checks a leader's request. After a contradiction, the replica takes no further part in its group.
    pub(crate) fn check_history(&self, request: &AppendRequest) -> Result<(), String> {
        let Some(committed) = self.log.committed() else { return Ok(()) };
        let sent = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        let last_shared: Option<&LogId> = sent.take_while(|id| id.index <= committed.index).last();
        // A deposed leader may have other entries. The group refuses it anyway.
        let contradicts =
            |id: &&LogId| id.leader_id.term > committed.term && request.vote.leader_id().term >= self.term();
        let Some(other) = last_shared.filter(contradicts) else { return Ok(()) };
        let problem = format!("the leader lacks entries {} to {}, which were committed", other.index, committed.index);
        if !self.diverged.swap(true, Ordering::Relaxed) {
            tracing::error!(
                shard = self.id,
                problem,
                "other nodes lost acknowledged data, and this replica keeps its own"
            );
            self.resign();
        }
        Err(problem)
    }

    /// Whether the replica accepts messages from its peers.
    pub(crate) fn takes_part(&self) -> bool {
        !self.is_stopping() && !self.diverged.load(Ordering::Relaxed)
    }
}
