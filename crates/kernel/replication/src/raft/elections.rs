//! Lets an election finish before the next one begins, however slow the disks and links are.
//!
//! openraft's timeouts are fixed, and keep running while a vote is being saved. On a slow disk,
//! they have run out when the fsync ends, so each election would be ended by the next. But every
//! such election begins with a pre-vote, which needs a majority. So a replica takes no part in
//! pre-votes while it knows that an election is under way:
//!
//! | the replica | asks for pre-votes | grants them |
//! | --- | --- | --- |
//! | has granted a pre-vote, or heard of a transfer, and the candidate is saving its vote | no | yes |
//! | is saving a vote, for itself or for another | no | no |
//! | has just saved one, and the result is on its way | no | no |
//!
//! Only the first row needs to know how slow the disks are, and it only avoids split votes. The
//! last row lasts twice as long after each election that has produced no leader. openraft asks
//! again after each of its timeouts, so nothing here needs a timer.
//!
//! This only decides when elections begin. Neither commits nor leases rely on it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_storage::NodeLog;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::health::speed::too_slow_to_lead;
use crate::raft::election_pace::ElectionPace;
use crate::raft::head_start::HeadStart;
use crate::timing::Timing;
use crate::transport::peers::Peers;

/// How often the wait for an election's result doubles at most.
const DOUBLINGS_MAX: u32 = 3;

/// What one replica knows about the elections in its group.
pub(crate) struct Elections {
    log: Arc<NodeLog>,
    peers: Arc<Peers>,
    /// The nodes of the group's voters.
    voters: Mutex<BTreeSet<u64>>,
    progress: Mutex<Progress>,
    head_start: Mutex<HeadStart>,
}

impl Elections {
    pub(crate) fn new(
        replica_id: u64,
        timing: &Timing,
        log: Arc<NodeLog>,
        peers: Arc<Peers>,
    ) -> Arc<Elections> {
        Arc::new(Elections {
            log,
            peers,
            voters: Mutex::default(),
            progress: Mutex::new(Progress::new(replica_id, timing)),
            head_start: Mutex::new(HeadStart::new(timing)),
        })
    }

    pub(crate) fn set_voters(&self, node_ids: BTreeSet<u64>) {
        *self.voters.lock() = node_ids;
    }

    pub(crate) fn pace(&self) -> ElectionPace {
        let voters = self.voters.lock().clone();
        ElectionPace::of_voters(&self.log, &self.peers, &voters)
    }

    /// Returns the pace of a transfer of leadership to the replica on this node.
    pub(crate) fn pace_of_transfer(&self, node_id: u64) -> ElectionPace {
        self.pace().with_candidate(&self.log, &self.peers, node_id)
    }

    pub(crate) fn may_ask_for_pre_votes(&self) -> bool {
        self.progress.lock().may_ask(Instant::now())
    }

    /// Whether this replica, whose election is due, must still wait because its node is slow.
    pub(crate) fn lets_others_go_first(&self, leader_heard: Option<Instant>) -> bool {
        let slow_nodes = too_slow_to_lead(&self.peers.speeds());
        if !slow_nodes.contains(&self.peers.own().node_id) {
            return false;
        }

        let now = Instant::now();
        let mut head_start = self.head_start.lock();
        head_start.note_election_due(leader_heard, now);
        head_start.lasts(now)
    }

    pub(crate) fn may_grant_pre_votes(&self) -> bool {
        self.progress.lock().may_grant(Instant::now())
    }

    /// Whether this replica must ignore the pre-votes that it is granted. If two replicas ask at
    /// the same moment, each grants the other's request, and only one of them should go on.
    pub(crate) fn yields_to_rival(&self) -> bool {
        self.progress.lock().yields(Instant::now())
    }

    pub(crate) fn note_pre_vote_granted(&self, candidate_id: u64) {
        let pace = self.pace();
        let mut progress = self.progress.lock();
        progress.note_pre_vote_granted(candidate_id, pace, Instant::now());
    }

    /// Records that the leader hands over to the replica `target_id`.
    pub(crate) fn note_transfer(&self, target_id: u64, pace: ElectionPace) {
        let mut progress = self.progress.lock();
        progress.note_transfer(target_id, pace, Instant::now());
    }

    /// Records that this replica begins to save a vote for a candidate.
    pub(crate) fn note_saving_vote(&self) {
        self.progress.lock().stage = Stage::SavingVote;
    }

    pub(crate) fn note_vote_saved(&self) {
        let pace = self.pace();
        self.progress.lock().note_vote_saved(pace, Instant::now());
    }

    /// Records that an election has produced a leader.
    pub(crate) fn note_leader(&self) {
        self.progress.lock().note_leader();
    }
}

/// How far the present election has come.
struct Progress {
    replica_id: u64,
    /// How long the result of a first election may take, apart from round trips. This is less than
    /// openraft's timeout, so that it delays nothing on healthy machines.
    result_wait: Duration,
    /// The time within which openraft asks for pre-votes again.
    retry_interval_max: Duration,
    /// The number of votes that were saved since there last was a new leader.
    undecided_elections: u32,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    NoElection,
    /// Another replica is about to ask for votes.
    AwaitingCandidate {
        candidate_id: u64,
        until: Instant,
    },
    SavingVote,
    AwaitingResult {
        until: Instant,
    },
}

impl Progress {
    fn new(replica_id: u64, timing: &Timing) -> Progress {
        Progress {
            replica_id,
            result_wait: Duration::from_millis(timing.election_min_ms / 2),
            retry_interval_max: Duration::from_millis(timing.election_max_ms),
            undecided_elections: 0,
            stage: Stage::NoElection,
        }
    }

    fn may_grant(&self, now: Instant) -> bool {
        match self.stage {
            Stage::NoElection | Stage::AwaitingCandidate { .. } => true,
            Stage::SavingVote => false,
            Stage::AwaitingResult { until } => now >= until,
        }
    }

    fn may_ask(&self, now: Instant) -> bool {
        self.may_grant(now) && self.awaited_candidate(now).is_none()
    }

    /// Of two rivals, the one with the lower id goes on.
    fn yields(&self, now: Instant) -> bool {
        self.awaited_candidate(now)
            .is_some_and(|candidate_id| candidate_id < self.replica_id)
    }

    fn awaited_candidate(&self, now: Instant) -> Option<u64> {
        match self.stage {
            Stage::AwaitingCandidate {
                candidate_id,
                until,
            } if now < until => Some(candidate_id),
            _ => None,
        }
    }

    fn note_pre_vote_granted(&mut self, rival_id: u64, pace: ElectionPace, now: Instant) {
        if !self.may_grant(now) {
            return;
        }

        // A candidate that cannot win asks again and again. It must not keep this replica waiting,
        // so a wait is never extended, and the next one only begins after this replica's turn.
        if let Stage::AwaitingCandidate {
            candidate_id,
            until,
        } = &mut self.stage
            && now < *until + self.retry_interval_max
        {
            *candidate_id = rival_id.min(*candidate_id);
            return;
        }

        self.stage = Stage::AwaitingCandidate {
            candidate_id: rival_id,
            until: now + pace.step(),
        };
    }

    fn note_transfer(&mut self, target_id: u64, pace: ElectionPace, now: Instant) {
        if !self.may_grant(now) {
            return;
        }
        // The target stores the leader's last entries, and then its vote.
        self.stage = Stage::AwaitingCandidate {
            candidate_id: target_id,
            until: now + 2 * pace.step(),
        };
    }

    /// The wait need not cover the other voters' disks: while they save their votes, they refuse
    /// pre-votes themselves.
    fn note_vote_saved(&mut self, pace: ElectionPace, now: Instant) {
        let first_wait = self.result_wait + 2 * pace.round_trip;
        let doublings = self.undecided_elections.min(DOUBLINGS_MAX);
        self.stage = Stage::AwaitingResult {
            until: now + first_wait * 2_u32.pow(doublings),
        };
        self.undecided_elections = self.undecided_elections.saturating_add(1);
    }

    fn note_leader(&mut self) {
        self.stage = Stage::NoElection;
        self.undecided_elections = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_ID: u64 = 2;
    const SLOW_DISKS: ElectionPace = ElectionPace {
        sync_latency: Duration::from_secs(1),
        round_trip: Duration::ZERO,
    };

    fn progress() -> Progress {
        Progress::new(OWN_ID, &Timing::default())
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn no_election_begins_while_a_vote_is_saved_however_long_that_takes() {
        let mut progress = progress();
        progress.stage = Stage::SavingVote;
        let much_later = Instant::now() + Duration::from_secs(60);

        progress.note_transfer(1, ElectionPace::default(), much_later);
        assert!(!progress.may_ask(much_later));
        assert!(!progress.may_grant(much_later));
    }

    #[test]
    fn the_wait_for_a_result_doubles_up_to_a_bound_until_there_is_a_leader() {
        let mut progress = progress();
        let now = Instant::now();
        for wait_ms in [200, 400, 800, 1600, 1600] {
            progress.note_vote_saved(ElectionPace::default(), now);
            assert!(!progress.may_grant(now + ms(wait_ms - 1)));
            assert!(progress.may_ask(now + ms(wait_ms)));
        }

        progress.note_leader();
        assert!(progress.may_ask(now));
        progress.note_vote_saved(ElectionPace::default(), now);
        assert!(progress.may_ask(now + ms(200)));
    }

    #[test]
    fn a_candidate_gets_the_time_to_save_its_vote_but_cannot_keep_others_waiting() {
        let mut progress = progress();
        let began = Instant::now();
        for elapsed_ms in (0..2600).step_by(100) {
            let now = began + ms(elapsed_ms);
            progress.note_pre_vote_granted(1, SLOW_DISKS, now);
            assert_eq!(progress.may_ask(now), elapsed_ms >= 2000);
            assert!(progress.may_grant(now));
        }
    }

    #[test]
    fn of_two_replicas_that_ask_at_the_same_moment_one_goes_on() {
        let mut progress = progress();
        let now = Instant::now();

        progress.note_pre_vote_granted(OWN_ID + 1, SLOW_DISKS, now);
        assert!(!progress.yields(now));

        progress.note_pre_vote_granted(OWN_ID - 1, SLOW_DISKS, now);
        assert!(progress.yields(now));
    }
}
