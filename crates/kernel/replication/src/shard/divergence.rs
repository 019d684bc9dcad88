//! Notices a leader whose log contradicts what this replica has committed. That only happens if a
//! majority has lost acknowledged entries.
//!
//! openraft takes every entry up to the committed index for its own, without comparing the terms.
//! It would apply the leader's later entries on top of a different history, and so overwrite the
//! last copy of the lost writes.

use std::cmp;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_proto::internal::v1 as pb;

use crate::raft::convert::log_id_to_pb;
use crate::raft::types::AppendRequest;

/// Whether a leader has contradicted a replica's committed entries.
#[derive(Default)]
pub(super) struct Divergence {
    is_found: AtomicBool,
}

impl Divergence {
    pub(super) fn is_found(&self) -> bool {
        self.is_found.load(Ordering::Relaxed)
    }

    /// Checks a leader's request against the last committed entry. `term` returns the newest term
    /// in which the replica has voted.
    pub(super) fn check(
        &self,
        shard_id: u32,
        committed: pb::LogId,
        term: impl Fn() -> u64,
        request: &AppendRequest,
    ) -> Result<(), String> {
        let entry_ids = request.entries.iter().map(|entry| &entry.log_id);
        let mut sent_ids = request.prev_log_id.iter().chain(entry_ids);
        let contradiction = sent_ids.find(|id| contradicts(log_id_to_pb(id), committed));
        let Some(contradiction) = contradiction else {
            return Ok(());
        };
        // A deposed leader may have other entries. The group refuses it anyway.
        if request.vote.leader_id().term < term() {
            return Ok(());
        }

        let first_lost = contradiction.index.min(committed.index);
        let problem = format!(
            "the leader lacks entries {first_lost} to {}, which were committed",
            committed.index
        );
        let was_found_before = self.is_found.swap(true, Ordering::Relaxed);
        if !was_found_before {
            tracing::error!(
                shard = shard_id,
                problem,
                "other nodes lost acknowledged data, and this replica keeps its own copy; keep \
                 this node's data directory, which may be the last copy"
            );
        }
        Err(problem)
    }
}

/// Whether no log can contain both entries. Terms never decrease along a log.
fn contradicts(sent: pb::LogId, committed: pb::LogId) -> bool {
    match sent.index.cmp(&committed.index) {
        cmp::Ordering::Less => sent.term > committed.term,
        cmp::Ordering::Equal => sent.term != committed.term,
        cmp::Ordering::Greater => sent.term < committed.term,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::convert::log_id_from_pb;
    use crate::raft::types::Vote;

    const OWN_TERM: u64 = 7;
    const COMMITTED: pb::LogId = pb::LogId { term: 5, index: 10 };

    fn diverges(leader_term: u64, sent: pb::LogId) -> bool {
        let request = AppendRequest {
            vote: Vote::new_committed(leader_term, 1),
            prev_log_id: Some(log_id_from_pb(&sent)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let divergence = Divergence::default();
        let is_refused = divergence
            .check(1, COMMITTED, || OWN_TERM, &request)
            .is_err();
        assert_eq!(divergence.is_found(), is_refused);
        is_refused
    }

    #[test]
    fn a_leader_whose_log_cannot_contain_the_committed_entry_is_refused_unless_it_is_deposed() {
        for (term, index) in [(6, 9), (6, 10), (4, 10), (4, 11)] {
            assert!(
                diverges(OWN_TERM, pb::LogId { term, index }),
                "term {term}, index {index}"
            );
            assert!(
                !diverges(OWN_TERM - 1, pb::LogId { term, index }),
                "term {term}, index {index}"
            );
        }
    }

    #[test]
    fn a_leader_whose_log_may_contain_it_is_accepted() {
        for (term, index) in [(4, 9), (5, 9), (5, 10), (5, 11), (6, 11)] {
            assert!(
                !diverges(OWN_TERM, pb::LogId { term, index }),
                "term {term}, index {index}"
            );
        }
    }
}
