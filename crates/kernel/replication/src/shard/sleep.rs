//! Lets idle groups sleep: their timers stop, and one shared heartbeat to each node replaces all
//! their own heartbeats.
//!
//! | the leader is | when | it sends |
//! | --- | --- | --- |
//! | awake | after a write or a lease read | the group's heartbeats |
//! | idle | after [`Timing::idle_heartbeats`] without one | both kinds |
//! | asleep | while a quorum confirms the shared heartbeat | only the shared heartbeat |
//!
//! A follower that confirms a shared heartbeat stops its timer for one election timeout. If these
//! heartbeats end, the timer runs again, and finds either the heartbeats of a leader that has
//! woken, or that an election is due. A write to a sleeping group first waits for one round trip,
//! since openraft only accepts writes from a leader that has recently heard from a quorum.
//!
//! A follower whose node does not answer keeps nobody awake, since the group's own heartbeats would
//! not reach it either. A follower whose node answers without a confirmation lacks something, and
//! wakes the leader. That is how a node catches up when it returns.
//!
//! This file owns openraft's switches for heartbeats and elections. So it also knows whether the
//! replica has resigned, which keeps its elections off when it wakes. Waiting for an election that
//! is under way needs no switch: see `raft/elections.rs`.
//!
//! Sleep only decides when elections begin. Neither commits nor reads rely on a shared heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, LinearizerOption};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::Incarnation;
use crate::raft::group::Group;
use crate::raft::quorum::is_quorum;
use crate::raft::types::StoredMembership;
use crate::shard::Shard;
use crate::timing::Timing;
use crate::transport::link::PeerLink;

/// Whether one replica sleeps.
pub(crate) struct Sleep {
    group: Group,
    timing: Timing,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// Whether the replica must never start an election again.
    has_resigned: bool,
    /// Whether the timers are stopped, because shared heartbeats keep the replicas in touch.
    is_asleep: bool,
    /// Whether the replica has slept since the last write.
    has_slept: bool,
    /// When a shared heartbeat last showed that the leader is in touch: with this follower or, on
    /// the leader, with a quorum.
    contact: Option<Instant>,
    /// The last term in which this replica began to hand over its leadership.
    handed_over_in: Option<u64>,
}

#[derive(Default)]
enum Mode {
    #[default]
    Awake,
    /// Awake, and leading without a write for this many heartbeats.
    Counting(u32),
    Idle(Idle),
    /// Follows the idle leader of this term.
    Following {
        term: u64,
        until: Instant,
    },
}

struct Idle {
    claim: pb::Leadership,
    since: Instant,
    members: Arc<StoredMembership>,
    /// By replica id.
    followers: BTreeMap<u64, Follower>,
}

struct Follower {
    node: NodeKey,
    link: Arc<PeerLink>,
    /// When the last heartbeat that it confirmed was sent.
    confirmed: Option<Instant>,
}

/// A node that lost its data may be a member twice, and each incarnation has a link of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeKey {
    node_id: u64,
    incarnation: Incarnation,
}

/// One node's heartbeat for all idle groups in which it follows this node.
pub(crate) struct SharedHeartbeat {
    pub(crate) link: Arc<PeerLink>,
    pub(crate) claims: Vec<Claim>,
}

/// What an idle leader asks one of its followers to confirm.
pub(crate) struct Claim {
    pub(crate) leadership: pb::Leadership,
    pub(crate) follower_id: u64,
}

/// The shared heartbeats of one round, by their receivers.
pub(crate) type Round = BTreeMap<NodeKey, SharedHeartbeat>;

impl Sleep {
    pub(crate) fn new(group: Group, timing: Timing) -> Arc<Sleep> {
        Arc::new(Sleep {
            group,
            timing,
            state: Mutex::default(),
        })
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.state.lock().is_asleep
    }

    /// Returns the time since a shared heartbeat last showed that the leader is in touch.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.state.lock().contact.map(|contact| contact.elapsed())
    }

    /// Whether the replica should refuse votes, as openraft does while it hears from a leader.
    pub(crate) fn has_leader(&self) -> bool {
        self.silence()
            .is_some_and(|silence| silence < Duration::from_millis(self.timing.election_max_ms))
    }

    /// Lets a follower vote again, since its leader's process has ended.
    ///
    /// Its timer stays off until the term changes or the sleep runs out. The elections of all
    /// sleeping followers are long overdue, so they would begin at the same moment, and split the
    /// votes. `failover` gives them turns instead.
    pub(crate) fn forget_leader(&self) {
        self.state.lock().contact = None;
    }

    /// Keeps the replica from starting elections, whether it sleeps or not.
    pub(crate) fn resign(&self) {
        let mut state = self.state.lock();
        state.has_resigned = true;
        self.switch_timers(&state);
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.state.lock().has_resigned
    }

    /// Keeps the group's own heartbeats running, or starts them again.
    pub(crate) fn stay_awake(&self) {
        let mut state = self.state.lock();
        state.mode = Mode::Awake;
        self.set_asleep(&mut state, false);
    }

    /// Prepares a leader for a write. If the quorum does not answer, openraft will refuse the
    /// write.
    pub(crate) async fn wake(&self) {
        self.stay_awake();
        if !self.state.lock().has_slept {
            return;
        }
        metrics::counter!("cirrus_group_wakes_total").increment(1);

        // openraft only accepts writes from a leader that has recently heard from a quorum. Asking
        // it for a linearizable read makes it contact one.
        let contact_age_max = Duration::from_millis(self.timing.election_max_ms / 2);
        let recent = LinearizerOption::new(Some(contact_age_max), true);
        if let Err(error) = Box::pin(self.group.get_read_linearizer(recent)).await {
            tracing::debug!(%error, "a leader has woken without a quorum");
        }

        // If the replica has fallen asleep again in the meantime, the next write must wait, too.
        let mut state = self.state.lock();
        state.has_slept = state.is_asleep;
    }

    /// Records that this leader is handing over its leadership, which stops its shared heartbeats
    /// for the rest of `term`. If the hand-over fails, the followers must time out and elect a new
    /// leader, which these heartbeats would prevent.
    pub(crate) fn hand_over(&self, term: u64) {
        self.state.lock().handed_over_in = Some(term);
    }

    fn set_asleep(&self, state: &mut State, is_asleep: bool) {
        state.has_slept |= is_asleep;
        // Switch the timers only after a real change: this runs for every write, and each switch
        // costs a round of openraft's core.
        if state.is_asleep != is_asleep {
            state.is_asleep = is_asleep;
            self.switch_timers(state);
        }
    }

    fn switch_timers(&self, state: &State) {
        let switches = self.group.runtime_config();
        switches.heartbeat(!state.is_asleep);
        switches.elect(!state.is_asleep && !state.has_resigned);
    }

    /// Puts a follower to sleep, since it has confirmed a shared heartbeat.
    pub(crate) fn follow(&self, term: u64) {
        let Timing {
            election_min_ms,
            election_max_ms,
            ..
        } = self.timing;
        let random_part_ms = rand::random_range(election_min_ms..election_max_ms);
        let timeout = Duration::from_millis(election_max_ms + random_part_ms);

        let mut state = self.state.lock();
        let now = Instant::now();
        state.mode = Mode::Following {
            term,
            until: now + timeout,
        };
        state.contact = Some(now);
        self.set_asleep(&mut state, true);
    }

    /// Records that a follower has confirmed the shared heartbeat that was `sent` at that time.
    pub(crate) fn note_confirmed(&self, replica_id: u64, sent: Instant) {
        let mut state = self.state.lock();
        let Mode::Idle(idle) = &mut state.mode else {
            return;
        };
        // A heartbeat from an earlier idle period says nothing about the present claim.
        if sent < idle.since {
            return;
        }

        if let Some(follower) = idle.followers.get_mut(&replica_id) {
            follower.confirmed = follower.confirmed.max(Some(sent));
        }
    }

    /// Wakes the leader, since a follower's node has answered the shared heartbeat that was `sent`
    /// at that time without confirming it. The follower may lack entries, the commit index or its
    /// whole replica, or may know of a later term. The group's own heartbeats find out which.
    pub(crate) fn note_declined(&self, sent: Instant) {
        let mut state = self.state.lock();
        let is_current = matches!(&state.mode, Mode::Idle(idle) if sent >= idle.since);
        if !is_current {
            return;
        }

        if state.is_asleep {
            metrics::counter!("cirrus_group_wakes_by_followers_total").increment(1);
        }
        state.mode = Mode::Awake;
        self.set_asleep(&mut state, false);
    }

    /// Updates the replica's sleep mode; called at each heartbeat interval. If the replica is an
    /// idle leader, adds its shard to the shared heartbeats in `round`.
    pub(crate) fn step(&self, shard: &Shard, now: Instant, round: &mut Round) {
        let mut state = self.state.lock();
        let previous = std::mem::take(&mut state.mode);
        state.mode = self.next_mode(previous, state.handed_over_in, shard, now);

        let is_asleep = match &state.mode {
            Mode::Awake | Mode::Counting(_) => false,
            Mode::Following { .. } => true,
            Mode::Idle(idle) => {
                idle.add_heartbeats(round);

                // The leader sleeps only once a quorum has confirmed a shared heartbeat.
                let confirmed = idle.confirmed(now);
                state.contact = confirmed.or(state.contact);
                confirmed.is_some()
            }
        };
        self.set_asleep(&mut state, is_asleep);
    }

    /// Returns the mode that follows `mode` after one heartbeat.
    fn next_mode(
        &self,
        mode: Mode,
        handed_over_in: Option<u64>,
        shard: &Shard,
        now: Instant,
    ) -> Mode {
        // A follower sleeps until its time runs out or the term changes.
        if let Mode::Following { term, until } = mode
            && now < until
            && shard.term() == term
        {
            return mode;
        }

        // All other modes are those of a leader that stays.
        if !shard.leads() || handed_over_in == Some(shard.term()) {
            return Mode::Awake;
        }

        let patience = Duration::from_millis(self.timing.election_min_ms);
        match mode {
            Mode::Idle(idle) if idle.lasts(shard, now, patience) => Mode::Idle(idle),
            Mode::Counting(count) if count < self.timing.idle_heartbeats => {
                Mode::Counting(count + 1)
            }
            Mode::Counting(_) => match Idle::begin(shard, now, patience) {
                Some(idle) => Mode::Idle(idle),
                None => Mode::Awake,
            },
            Mode::Awake | Mode::Idle(_) | Mode::Following { .. } => Mode::Counting(1),
        }
    }
}

impl Idle {
    /// Begins a leader's idle period. Returns `None` unless it has applied its whole log, and has
    /// heard from a quorum within `patience`.
    fn begin(shard: &Shard, now: Instant, patience: Duration) -> Option<Idle> {
        let last_index = shard.applied_next().checked_sub(1)?;
        let claim = pb::Leadership {
            shard_id: shard.id(),
            term: shard.term(),
            replica_id: shard.replica_id(),
            last_index,
        };

        let members = shard.stored_membership();
        let voters = members.membership().get_joint_config();
        let is_only_voter = is_quorum(voters, |id| *id == claim.replica_id);
        let acknowledged = shard
            .group()
            .data_metrics()
            .borrow_watched()
            .last_quorum_acked;
        let is_in_touch = is_only_voter || acknowledged.is_some_and(|at| at.elapsed() < patience);
        if !is_in_touch || !shard.rests_at(&claim) {
            return None;
        }

        let mut followers = BTreeMap::new();
        for (&replica_id, node) in members.membership().nodes() {
            if replica_id == claim.replica_id {
                continue;
            }
            let follower = Follower {
                node: NodeKey {
                    node_id: node.node_id,
                    incarnation: node.incarnation,
                },
                link: shard.links().to(node),
                confirmed: None,
            };
            followers.insert(replica_id, follower);
        }
        Some(Idle {
            claim,
            since: now,
            members,
            followers,
        })
    }

    /// Whether the leader stays idle: its log has not grown, and it has not been without a quorum
    /// for `patience`.
    fn lasts(&self, shard: &Shard, now: Instant, patience: Duration) -> bool {
        if !shard.rests_at(&self.claim) {
            return false;
        }
        let last_contact = self.confirmed(now).unwrap_or(self.since);
        now < last_contact + patience
    }

    /// Adds the leader's claim to the shared heartbeat for each follower's node that has a link.
    fn add_heartbeats(&self, round: &mut Round) {
        for (&follower_id, follower) in &self.followers {
            if !follower.link.is_connected() {
                continue;
            }
            let empty = || SharedHeartbeat {
                link: follower.link.clone(),
                claims: Vec::new(),
            };
            let heartbeat = round.entry(follower.node).or_insert_with(empty);
            heartbeat.claims.push(Claim {
                leadership: self.claim,
                follower_id,
            });
        }
    }

    /// Returns when the last heartbeat that a quorum has confirmed was sent: `now` if the leader is
    /// the only voter, and `None` if no quorum has confirmed one yet.
    fn confirmed(&self, now: Instant) -> Option<Instant> {
        let confirmed_by = |replica_id: &u64| match self.followers.get(replica_id) {
            Some(follower) => follower.confirmed,
            None => (*replica_id == self.claim.replica_id).then_some(now),
        };
        let voters = self.members.membership().get_joint_config();
        // `None` is less than any time.
        let has_quorum = |sent: &Instant| is_quorum(voters, |id| confirmed_by(id) >= Some(*sent));

        let confirmations = voters.iter().flatten().filter_map(confirmed_by);
        confirmations.filter(has_quorum).max()
    }
}
