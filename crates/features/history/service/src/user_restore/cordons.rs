//! Tells the shards' leaders which users wait for a restore, for as long as it runs.
//!
//! A check afterwards would not be enough: among busy users, each round would make new partners.
//! Durable locks would need somebody to release them after a crash, and every command would have to
//! look them up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::restoring::CORDON_LEASE;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::tasks::log_failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, CordonUsers};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::{REQUEST_TIMEOUT, Router};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::time::Instant;

/// These leave time for a renewal that fails, within [`CORDON_LEASE`].
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();

/// Makes all shards refuse the further steps of a restore, which may still be running.
pub(super) async fn revoke(router: &Router, restore_id: u64) -> Result<(), Failure> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut sending = Vec::new();
    for shard_id in 1..=router.shard_map()?.shard_count() {
        let command = Command::own(Kind::CordonUsers(CordonUsers {
            restore_id,
            users: Vec::new(),
            revokes: true,
        }));
        let may_forward = true;
        sending.push(router.command(shard_id, command, deadline, may_forward));
    }
    try_join_all(sending).await?;
    Ok(())
}

/// The cordons of one restore.
pub(super) struct Cordons<'a> {
    router: &'a Arc<Router>,
    restore_id: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    users: BTreeSet<Bytes>,
    /// The shards that have been sent any.
    shard_ids: BTreeSet<u32>,
}

impl<'a> Cordons<'a> {
    pub(super) fn new(router: &'a Arc<Router>, restore_id: u64) -> Self {
        Cordons {
            router,
            restore_id,
            state: Mutex::default(),
        }
    }

    /// Cordons some users. Returns whether one of them was not cordoned before.
    pub(super) async fn raise(&self, users: Vec<Bytes>) -> Result<bool, Failure> {
        let has_grown = {
            let mut state = self.state.lock();
            let count_before = state.users.len();
            state.users.extend(users);
            state.users.len() > count_before
        };
        if !has_grown {
            return Ok(false);
        }
        self.confirm().await?;
        Ok(true)
    }

    /// Makes sure that all cordons stand. Fails if another restore has revoked this one.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let send = || self.send_all(deadline);
        let may_pass = |failure: &Failure| !failure.is_permanent();
        RETRY.start_until(deadline).run(send, may_pass).await
    }

    async fn send_all(&self, deadline: Instant) -> Result<(), Failure> {
        let mut sending = Vec::new();
        for (shard_id, users) in self.users_by_shard()? {
            sending.push(self.send(shard_id, users, deadline));
        }
        try_join_all(sending).await?;
        Ok(())
    }

    /// Stops renewing the cordon of a user who is restored. Its leader has lifted it already.
    pub(super) fn forget(&self, user: &[u8]) {
        self.state.lock().users.remove(user);
    }

    /// Renews the cordons until the future is dropped. That also takes them to new leaders and new
    /// shards. Returns once they may have lapsed. The restore must then end, since somebody may
    /// have repeated it meanwhile, and would not have met it.
    pub(super) async fn keep_up(&self) -> Failure {
        let mut renewed_at = Instant::now();
        loop {
            let renewal = async {
                tokio::time::sleep(RENEWAL_INTERVAL).await;
                let began = Instant::now();
                let has_succeeded = self.renew().await;
                has_succeeded.then_some(began)
            };
            // The lapse comes first, so that it is noticed at once after this node was paused.
            let began = tokio::select! {
                biased;
                () = tokio::time::sleep_until(renewed_at + CORDON_LEASE) => None,
                began = renewal => began,
            };
            renewed_at = began.unwrap_or(renewed_at);

            if renewed_at.elapsed() < CORDON_LEASE {
                continue;
            }
            let has_users = !self.state.lock().users.is_empty();
            if has_users {
                let text = format!(
                    "the restore has not reached the shards of all its users for {} s; check \
                     `cirrus status`, and the restore's state with `cirrus jobs`",
                    CORDON_LEASE.as_secs()
                );
                return Failure::new(Reason::OutcomeUnknown, text);
            }
            renewed_at = Instant::now();
        }
    }

    /// Lets the cordons stand until they lapse, or the job's next attempt renews them.
    pub(super) fn hand_over(&self) {
        *self.state.lock() = State::default();
    }

    /// Lifts all cordons, so that nobody has to wait until they lapse.
    pub(super) async fn lift(&self) {
        self.state.lock().users.clear();
        self.renew().await;
        // Nothing is left to do when this is dropped.
        self.state.lock().shard_ids.clear();
    }

    /// Sends each shard its users once. Returns whether all that have any have got them. One
    /// failure does no harm: a cordon that stays lapses soon, and the restore notices a transaction
    /// that a missing one has let through.
    async fn renew(&self) -> bool {
        // This only fails before the node belongs to a cluster, when nothing can have been sent.
        let by_shard = self.users_by_shard().unwrap_or_default();
        let deadline = Instant::now() + RENEWAL_TIMEOUT;
        let mut sending = Vec::new();
        for (shard_id, users) in by_shard {
            sending.push(async move {
                let is_needless = users.is_empty();
                let outcome = self.send(shard_id, users, deadline).await;
                if let Err(failure) = &outcome {
                    log_failure(
                        shard_id,
                        "keeping requests away from the users that are being restored",
                        failure,
                    );
                }
                is_needless || outcome.is_ok()
            });
        }
        !join_all(sending).await.contains(&false)
    }

    /// Returns the cordoned users of each shard that has or had any.
    fn users_by_shard(&self) -> Result<BTreeMap<u32, Vec<Bytes>>, Failure> {
        let mut state = self.state.lock();
        let mut by_shard: BTreeMap<u32, Vec<Bytes>> = BTreeMap::new();
        for shard_id in &state.shard_ids {
            by_shard.insert(*shard_id, Vec::new());
        }
        for user in &state.users {
            let shard_id = self.router.shard_of_user(user)?;
            by_shard.entry(shard_id).or_default().push(user.clone());
        }

        state.shard_ids.extend(by_shard.keys());
        Ok(by_shard)
    }

    async fn send(
        &self,
        shard_id: u32,
        users: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let command = Command::own(Kind::CordonUsers(CordonUsers {
            restore_id: self.restore_id,
            users,
            revokes: false,
        }));
        let may_forward = true;
        self.router
            .command(shard_id, command, deadline, may_forward)
            .await?;
        Ok(())
    }
}

/// Lifts the cordons of a restore that is dropped. Its users would otherwise stay blocked
/// until the cordons lapse, even after the restore has been repeated or undone.
impl Drop for Cordons<'_> {
    fn drop(&mut self) {
        let state = std::mem::take(self.state.get_mut());
        if state.shard_ids.is_empty() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        let router = self.router.clone();
        let restore_id = self.restore_id;
        runtime.spawn(async move {
            let cordons = Cordons::new(&router, restore_id);
            *cordons.state.lock() = state;
            cordons.lift().await;
        });
    }
}
