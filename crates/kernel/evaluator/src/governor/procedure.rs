//! Decides for whom a procedure is suspended.
//!
//! A user's data, or a caller's arguments, can make any procedure slow. So a call passes three
//! breakers, and of the kills that one of them sees, only the first counts for the next:
//!
//! | breaker | opens after kills |
//! | --- | --- |
//! | one caller's calls for one user | of several such calls |
//! | all calls of one caller | for several users |
//! | everybody's calls | of several accounts |
//!
//! A caller is an account or the subject of a JWT, with all tokens that it derives. Timers,
//! messages and schedules have no caller, and one client may have set them for many users. Their
//! kills therefore count only for the first breaker. So do those of tokens for one user, since a
//! stranger may sign up as several. For the same reason, the kills of a JWT's subject never count
//! for the last breaker.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use cirrus_catalog::Called;
use cirrus_proto::Principal;
use hashbrown::DefaultHashBuilder;
use tokio::time::Instant;

use super::breaker::{Breaker, Change, Ended, Pass, Suspension};
use crate::procedure_settings::ProcedureSettings;

/// Maximum number of users, and of callers, who are tracked for one procedure. A further one
/// replaces the oldest.
const SUSPECTS_MAX: usize = 64;
/// Whatever the settings say, it takes this many callers to suspend a procedure for everybody.
const CALLERS_MIN: u32 = 2;

/// For each of a call's breakers, whether the call is an ordinary one or its probe.
#[derive(Clone, Copy, Debug)]
pub(super) struct Passes {
    user: Pass,
    caller: Pass,
    everybody: Pass,
}

impl Passes {
    pub(super) const ORDINARY: Passes = Passes {
        user: Pass::Ordinary,
        caller: Pass::Ordinary,
        everybody: Pass::Ordinary,
    };
}

/// Names a call's breakers by hashes, since names may be long.
struct SuspectIds {
    user: u64,
    caller: u64,
}

impl SuspectIds {
    fn of(called: &Called<'_>) -> SuspectIds {
        static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
        let caller = match called.principal {
            Principal::Client(caller) => Some(caller.share_id()),
            Principal::Cluster => None,
        };
        SuspectIds {
            user: HASHER.hash_one((caller, called.user)),
            caller: HASHER.hash_one(caller),
        }
    }
}

/// A user or a caller with recently killed calls.
struct Suspect {
    id: u64,
    breaker: Breaker,
    /// Its first kill counts for the next breaker until then. If it were forgotten earlier, it
    /// could be counted twice.
    counts_until: Instant,
}

/// What follows from the end of a call for one breaker.
struct Recorded {
    change: Change,
    for_next_breaker: Ended,
}

/// The oldest comes first.
#[derive(Default)]
struct Suspects(VecDeque<Suspect>);

impl Suspects {
    fn breaker(&mut self, id: u64) -> Option<&mut Breaker> {
        self.0
            .iter_mut()
            .find(|suspect| suspect.id == id)
            .map(|suspect| &mut suspect.breaker)
    }

    fn admit(&mut self, id: u64, now: Instant) -> Result<(), Suspension> {
        self.breaker(id)
            .map_or(Ok(()), |breaker| breaker.admit(now))
    }

    fn begin(&mut self, id: u64, now: Instant) -> Result<Pass, Suspension> {
        self.breaker(id)
            .map_or(Ok(Pass::Ordinary), |breaker| breaker.begin(now))
    }

    /// Records the end of a call of the user or caller `id`. Its first kill makes it a suspect.
    fn end(
        &mut self,
        id: u64,
        pass: Pass,
        ended: Ended,
        settings: ProcedureSettings,
        now: Instant,
    ) -> Recorded {
        // A suspect is forgotten once its kills count neither here nor for the next breaker.
        self.0
            .retain(|suspect| now < suspect.counts_until || !suspect.breaker.is_idle(now));

        let is_killed = ended == Ended::Killed;
        let is_repeated = is_killed && self.breaker(id).is_some();
        if is_killed && !is_repeated {
            if self.0.len() == SUSPECTS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(Suspect {
                id,
                breaker: Breaker::new(settings),
                counts_until: now + settings.suspend_window(),
            });
        }

        let change = match self.breaker(id) {
            Some(breaker) => breaker.end(pass, ended, now),
            None => Change::None,
        };
        // Only a suspect's first kill counts for the next breaker.
        Recorded {
            change,
            for_next_breaker: if is_repeated { Ended::Unknown } else { ended },
        }
    }
}

/// The breakers of one procedure.
pub(super) struct Breakers {
    settings: ProcedureSettings,
    users: Suspects,
    callers: Suspects,
    everybody: Breaker,
}

impl Breakers {
    pub(super) fn new(settings: ProcedureSettings) -> Self {
        let everybody = Breaker::new(ProcedureSettings {
            suspend_after_kills: settings.suspend_after_kills.max(CALLERS_MIN),
            ..settings
        });
        Breakers {
            settings,
            users: Suspects::default(),
            callers: Suspects::default(),
            everybody,
        }
    }

    /// Whether an arriving call may go on to its shard.
    pub(super) fn admit(&mut self, called: &Called<'_>, now: Instant) -> Result<(), Suspension> {
        let ids = SuspectIds::of(called);
        self.users.admit(ids.user, now)?;
        self.callers.admit(ids.caller, now)?;
        self.everybody.admit(now)
    }

    /// Whether a call may begin. If so, call [`Breakers::end`] afterwards.
    pub(super) fn begin(
        &mut self,
        called: &Called<'_>,
        now: Instant,
    ) -> Result<Passes, Suspension> {
        let mut passes = Passes::ORDINARY;
        if let Err(suspension) = self.collect_passes(&SuspectIds::of(called), &mut passes, now) {
            // An earlier breaker may have made the call its probe, and must not wait for it.
            self.end(called, passes, Ended::Unknown, now);
            return Err(suspension);
        }
        Ok(passes)
    }

    /// Asks the breakers in turn. If one refuses, `passes` has the answers of those before it.
    fn collect_passes(
        &mut self,
        ids: &SuspectIds,
        passes: &mut Passes,
        now: Instant,
    ) -> Result<(), Suspension> {
        passes.user = self.users.begin(ids.user, now)?;
        passes.caller = self.callers.begin(ids.caller, now)?;
        passes.everybody = self.everybody.begin(now)?;
        Ok(())
    }

    /// Records the end of a call in its three breakers. If several of them change, returns the
    /// change with the widest effect: for everybody, else for the caller, else for the user.
    pub(super) fn end(
        &mut self,
        called: &Called<'_>,
        passes: Passes,
        ended: Ended,
        now: Instant,
    ) -> Change {
        let ids = SuspectIds::of(called);
        let user = self
            .users
            .end(ids.user, passes.user, ended, self.settings, now);

        // One client may act for many users through timers or tokens for one user. Such kills
        // therefore count only for the user.
        let is_only_for_user = match called.principal {
            Principal::Client(caller) => !caller.only_user.is_empty(),
            Principal::Cluster => true,
        };
        let for_caller = if is_only_for_user && ended == Ended::Killed {
            Ended::Unknown
        } else {
            user.for_next_breaker
        };
        let caller = self
            .callers
            .end(ids.caller, passes.caller, for_caller, self.settings, now);

        let is_end_user = match called.principal {
            Principal::Client(caller) => caller.end_user().is_some(),
            Principal::Cluster => false,
        };
        let for_everybody = if is_end_user && ended == Ended::Killed {
            Ended::Unknown
        } else {
            caller.for_next_breaker
        };
        let everybody = self.everybody.end(passes.everybody, for_everybody, now);

        if everybody != Change::None {
            everybody
        } else if caller.change != Change::None {
            caller.change
        } else {
            user.change
        }
    }

    /// Returns the suspension for everybody, or else the longest one.
    pub(super) fn suspension(&self, now: Instant) -> Option<Suspension> {
        if let Some(suspension) = self.everybody.suspension(now) {
            return Some(suspension);
        }
        self.suspects_breakers()
            .filter_map(|breaker| breaker.suspension(now))
            .max_by_key(|suspension| suspension.remaining)
    }

    /// Whether the breakers can be dropped.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.everybody.is_idle(now) && self.suspects_breakers().all(|breaker| breaker.is_idle(now))
    }

    /// Returns the breakers of all tracked users and callers.
    fn suspects_breakers(&self) -> impl Iterator<Item = &Breaker> {
        let Suspects(users) = &self.users;
        let Suspects(callers) = &self.callers;
        users.iter().chain(callers).map(|suspect| &suspect.breaker)
    }
}
