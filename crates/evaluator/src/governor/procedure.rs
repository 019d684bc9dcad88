//! Suspends a procedure for the user whose calls are killed, and for everybody once the calls of many users are.
//!
//! A user's own data can make any procedure slow. Therefore only a user's first kill counts against the procedure as a whole.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use hashbrown::DefaultHashBuilder;
use tokio::time::Instant;

use super::breaker::{Breaker, Change, Ended, Pass, Suspension, SuspensionSettings};

/// Maximum number of users who are tracked for one procedure. All kills of further users count against the procedure as a whole.
pub(super) const USERS_MAX: usize = 64;

/// What a call is to the breaker for everybody, and to that of its user.
#[derive(Clone, Copy, Debug)]
pub(super) struct Passes {
    everybody: Pass,
    user: Pass,
}

impl Passes {
    pub(super) const ORDINARY: Passes = Passes { everybody: Pass::Ordinary, user: Pass::Ordinary };
}

/// The breakers of one procedure.
pub(super) struct Breakers {
    settings: SuspensionSettings,
    everybody: Breaker,
    /// The users with recently killed calls, by a hash of their names, which may be long.
    users: Vec<(u64, Breaker)>,
}

fn id_of(user: &[u8]) -> u64 {
    static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
    HASHER.hash_one(user)
}

impl Breakers {
    pub(super) fn new(settings: SuspensionSettings) -> Self {
        Breakers { settings, everybody: Breaker::new(settings), users: Vec::new() }
    }

    fn of_user(&mut self, user: &[u8]) -> Option<&mut Breaker> {
        let id = id_of(user);
        self.users.iter_mut().find(|(known, _)| *known == id).map(|(_, breaker)| breaker)
    }

    /// Whether an arriving call may go on to its shard.
    pub(super) fn admit(&mut self, user: &[u8], now: Instant) -> Result<(), Suspension> {
        self.of_user(user).map_or(Ok(()), |breaker| breaker.admit(now))?;
        self.everybody.admit(now)
    }

    /// Whether a call may begin. If so, call [`Breakers::end`] afterwards.
    pub(super) fn begin(&mut self, user: &[u8], now: Instant) -> Result<Passes, Suspension> {
        let own = self.of_user(user).map_or(Ok(Pass::Ordinary), |breaker| breaker.begin(now))?;
        let everybody = self.everybody.begin(now).inspect_err(|_| {
            if let Some(breaker) = self.of_user(user) {
                breaker.end(own, Ended::Unknown, now);
            }
        })?;
        Ok(Passes { everybody, user: own })
    }

    /// Records the end of a call that had begun.
    pub(super) fn end(&mut self, user: &[u8], passes: Passes, ended: Ended, now: Instant) -> Change {
        self.users.retain(|(_, breaker)| !breaker.is_idle(now));
        let is_killed = ended == Ended::Killed;
        let is_repeated = is_killed && self.of_user(user).is_some();
        if is_killed && !is_repeated && self.users.len() < USERS_MAX {
            self.users.push((id_of(user), Breaker::new(self.settings)));
        }
        let own = self.of_user(user).map_or(Change::None, |breaker| breaker.end(passes.user, ended, now));
        match self.everybody.end(passes.everybody, if is_repeated { Ended::Unknown } else { ended }, now) {
            Change::None => own,
            change => change,
        }
    }

    /// Returns the suspension for everybody, or else the longest one for a user.
    pub(super) fn suspension(&self, now: Instant) -> Option<Suspension> {
        let of_users = self.users.iter().filter_map(|(_, breaker)| breaker.suspension(now));
        self.everybody.suspension(now).or_else(|| of_users.max_by_key(|suspension| suspension.remaining))
    }

    /// Whether the breakers can be dropped.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.everybody.is_idle(now) && self.users.iter().all(|(_, breaker)| breaker.is_idle(now))
    }
}
