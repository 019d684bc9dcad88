//! Notices a leader whose log contradicts what this replica has committed. That only happens if a majority has lost acknowledged entries.
//!
//! openraft takes every entry up to the committed index for its own, without comparing the terms. It would apply the leader's later entries
//! on top of a different history, and so overwrite the last copy of the lost writes.

use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_proto::internal::v1 as pb;

use crate::raft::types::{AppendRequest, LogId};

/// Whether a leader has contradicted a replica's committed entries.
#[derive(Default)]
pub(super) struct Divergence {
    is_found: AtomicBool,
}

impl Divergence {
    pub(super) fn is_found(&self) -> bool {
        self.is_found.load(Ordering::Relaxed)
    }

    /// Checks a leader's request against the last committed entry. `term` returns the newest term in which the replica has voted.
    pub(super) fn check(
        &self,
        shard_id: u32,
        committed: pb::LogId,
        term: impl Fn() -> u64,
        request: &AppendRequest,
    ) -> Result<(), String> {
        let sent = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));
        let last_shared: Option<&LogId> = sent.take_while(|id| id.index <= committed.index).last();
        // A deposed leader may have other entries. The group refuses it anyway.
        let contradicts = |id: &&LogId| id.leader_id.term > committed.term && request.vote.leader_id().term >= term();
        let Some(other) = last_shared.filter(contradicts) else { return Ok(()) };
        let problem = format!("the leader lacks entries {} to {}, which were committed", other.index, committed.index);
        if !self.is_found.swap(true, Ordering::Relaxed) {
            tracing::error!(
                shard = shard_id,
                problem,
                "other nodes lost acknowledged data, and this replica keeps its own"
            );
        }
        Err(problem)
    }
}
