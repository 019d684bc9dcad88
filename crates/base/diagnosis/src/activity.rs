//! Work that an operator can see and kill.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use cirrus_proto::internal::v1::NodeActivity;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{self, ActivityKind};
use cirrus_proto::{Failure, Principal, Reason};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::kills::{AttemptShard, KilledAttempt, Uncertainty};
use crate::names::short_name;

/// Returns the fields that every activity has.
pub fn listing(kind: ActivityKind, principal: Principal<'_>, user: &[u8]) -> v1::Activity {
    v1::Activity {
        kind: kind.into(),
        user: short_name(user),
        account: account_of(principal),
        ..Default::default()
    }
}

/// Returns the key's user, unless that is the whole key. Every operator sees the names of users,
/// but a key may be a secret, such as a session's id.
pub fn visible_user(key: &[u8]) -> Option<&[u8]> {
    let user = routing_key(key);
    (user.len() < key.len()).then_some(user)
}

/// Returns the name of a caller; empty if it has none.
pub fn account_of(principal: Principal<'_>) -> String {
    match principal {
        Principal::Client(caller) if !caller.is_anonymous() => caller.label(),
        Principal::Client(_) | Principal::Cluster => String::new(),
    }
}

/// Work that can be killed until it calls [`KillableWork::begin_commit`].
pub struct KillableWork {
    listing: v1::Activity,
    registered_at: Instant,
    /// Only set while `state` is locked.
    is_killed: AtomicBool,
    on_kill: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_committing: bool,
    uncertainty: Option<Uncertainty>,
    lock_id: Option<u64>,
    idle_since: Option<Instant>,
    describe: Option<Box<dyn Fn() -> String + Send>>,
}

impl KillableWork {
    pub(crate) fn new(listing: v1::Activity) -> KillableWork {
        KillableWork {
            listing,
            registered_at: Instant::now(),
            is_killed: AtomicBool::new(false),
            on_kill: Notify::new(),
            state: Mutex::default(),
        }
    }

    /// Names the local lock, or the transaction across shards, by which waiters know this work.
    pub fn set_lock(&self, lock_id: u64) {
        self.state.lock().lock_id = Some(lock_id);
    }

    /// Notes that a later kill may not end the work's request.
    pub fn set_uncertainty(&self, uncertainty: Uncertainty) {
        let mut state = self.state.lock();
        if !self.is_killed.load(Relaxed) {
            state.uncertainty = Some(uncertainty);
        }
    }

    /// Hold the result while the sender waits for work that would go on without it. A sender that
    /// leaves without an answer may try again.
    pub fn sender_guard(&self) -> SenderGuard<'_> {
        SenderGuard(self)
    }

    /// Notes that the work waits for its client from now on.
    pub fn set_idle(&self) {
        self.state.lock().idle_since = Some(Instant::now());
    }

    /// Notes that the work goes on. `describe` only runs if somebody looks.
    pub fn set_busy(&self, describe: impl Fn() -> String + Send + 'static) {
        let mut state = self.state.lock();
        state.idle_since = None;
        state.describe = Some(Box::new(describe));
    }

    /// Refuses kills from now on. Call this before any step that may take effect.
    ///
    /// # Errors
    /// Like [`Self::check`].
    pub fn begin_commit(&self) -> Result<(), Failure> {
        self.state.lock().is_committing = true;
        self.check()
    }

    /// Accepts kills again, after a step that has had no effect.
    pub fn cancel_commit(&self) {
        self.state.lock().is_committing = false;
    }

    /// Refuses kills from now on, and returns the work's answer.
    ///
    /// # Errors
    /// That of `outcome`. After a kill, that of [`Self::check`] instead, since a failure such as
    /// NO_LEADER would have the request sent again.
    pub fn conclude<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        let kill = self.begin_commit().err();
        outcome.map_err(|failure| kill.unwrap_or(failure))
    }

    /// Checks that the work may go on.
    ///
    /// # Errors
    /// SQL_KILLED or CALL_KILLED.
    pub fn check(&self) -> Result<(), Failure> {
        if !self.is_killed.load(Relaxed) {
            return Ok(());
        }
        Err(self.failure())
    }

    fn failure(&self) -> Failure {
        let reason = if self.listing.dbname.is_empty() {
            Reason::CallKilled
        } else {
            Reason::SqlKilled
        };
        Failure::new(
            reason,
            "an operator has killed the request; nothing was written; ask the operator before you \
             retry",
        )
    }

    /// Returns the flag that a kill sets, for code that polls one. Nobody else may set it.
    pub fn kill_flag(&self) -> &AtomicBool {
        &self.is_killed
    }

    /// Waits until the work is killed.
    pub async fn killed(&self) {
        // This is created first, so that it sees a kill which comes just after the check.
        let notified = self.on_kill.notified();
        if !self.is_killed.load(Relaxed) {
            notified.await;
        }
    }

    /// Waits until the work is killed, and returns its client's answer.
    pub async fn failure_on_kill(&self) -> Failure {
        self.killed().await;
        self.failure()
    }

    /// Returns whether the work is now certain to fail.
    pub(crate) fn kill(&self) -> bool {
        let state = self.state.lock();
        if !state.is_committing {
            self.is_killed.store(true, Relaxed);
            self.on_kill.notify_waiters();
        }
        self.is_killed.load(Relaxed)
    }

    pub(crate) fn attempt(&self) -> KilledAttempt {
        let shard = match self.listing.kind() {
            ActivityKind::SqlStatement => AttemptShard::OfUser(self.listing.user.clone()),
            _ => AttemptShard::Id(self.listing.shard_id),
        };
        KilledAttempt {
            shard,
            age: Duration::from_micros(self.listing.age_us) + self.registered_at.elapsed(),
            may_run_on_follower: false,
            uncertainty: self.state.lock().uncertainty,
        }
    }

    pub(crate) fn report(&self, node_id: u64, number: u64) -> NodeActivity {
        let state = self.state.lock();
        let micros_since = |since: Instant| since.elapsed().as_micros() as u64;

        let mut activity = self.listing.clone();
        activity.id = format!("{node_id}-a{number:x}");
        activity.node_id = node_id;
        activity.age_us += micros_since(self.registered_at);
        activity.idle_us = state.idle_since.map(micros_since);
        if let Some(describe) = &state.describe {
            activity.description = describe();
        }
        NodeActivity {
            activity: Some(activity),
            lock_id: state.lock_id,
        }
    }
}

/// See [`KillableWork::sender_guard`].
pub struct SenderGuard<'w>(&'w KillableWork);

impl Drop for SenderGuard<'_> {
    fn drop(&mut self) {
        self.0.set_uncertainty(Uncertainty::OtherAttempt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_uncertain_once_the_sender_has_left() {
        let abandoned = KillableWork::new(v1::Activity::default());
        drop(abandoned.sender_guard());
        assert!(abandoned.kill());
        assert_eq!(
            abandoned.attempt().uncertainty,
            Some(Uncertainty::OtherAttempt)
        );

        let awaited = KillableWork::new(v1::Activity::default());
        let sender = awaited.sender_guard();
        assert!(awaited.kill());
        drop(sender);
        assert_eq!(awaited.attempt().uncertainty, None);
    }

    #[test]
    fn a_key_without_a_hash_tag_is_not_listed_as_a_user() {
        assert_eq!(visible_user(b"{ada}:secret"), Some(&b"ada"[..]));
        assert_eq!(visible_user(b"session:secret"), None);
        assert_eq!(visible_user(b"{}secret"), None);
    }

    #[test]
    fn killed_work_never_invites_a_retry() {
        let reason_of = |activity: &KillableWork| {
            let failure = Failure::new(Reason::NoLeader, "the shard is being split");
            activity.conclude::<()>(Err(failure)).unwrap_err().reason
        };

        let killed = KillableWork::new(v1::Activity::default());
        assert!(killed.kill());
        assert_eq!(reason_of(&killed), Reason::CallKilled);

        let retried = KillableWork::new(v1::Activity::default());
        assert_eq!(reason_of(&retried), Reason::NoLeader);
        assert!(!retried.kill());
    }

    #[test]
    fn either_the_kill_or_the_commit_wins() {
        let activity = KillableWork::new(v1::Activity::default());
        activity.begin_commit().unwrap();
        assert!(!activity.kill());
        activity.check().unwrap();

        activity.cancel_commit();
        assert!(activity.kill());
        assert!(activity.begin_commit().is_err());
        assert!(activity.kill(), "a repeated kill gets the same answer");
    }
}
