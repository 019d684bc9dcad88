//! Keeps the users who wait for a restore out of new transactions.
//!
//! The restore would undo such a user's part of a transaction, and leave the others theirs. What
//! concerns one user alone goes on, and is undone with the rest.
//!
//! Cordons are only in the leader's memory, and lapse unless they are renewed. So a failed restore
//! leaves nobody blocked. A transaction may slip through after a failover, which the restore
//! notices in the log.
//!
//! A restore that is no job yet may still be running after its client has lost it. Whoever repeats
//! or undoes it *revokes* it, so that it changes no user afterwards. Only the catalog ends a job.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::restoring::CORDON_LEASE;
use cirrus_kv::tables::{self, owner_of};
use cirrus_kv::{Savepoint, Transaction, describe};
use cirrus_proto::change_json::transaction_text;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, CordonUsers, Done, reply};
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

/// How many revoked restores are remembered. Each gives up at the first step that is refused.
const REVOKED_MAX: usize = 1024;
/// How long a refused request waits before it is tried again.
const PAUSE: Duration = Duration::from_millis(100);

/// The cordons in one shard.
#[derive(Default)]
pub(super) struct Cordons {
    /// By the ids of their restores.
    standing: BTreeMap<u64, Cordon>,
    /// The ids of the restores that were revoked, the oldest first.
    revoked: VecDeque<u64>,
}

struct Cordon {
    users: BTreeSet<Bytes>,
    lapses_at: Instant,
}

impl Cordons {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.standing.is_empty()
    }

    /// Replaces the users whom a restore has cordoned, and renews the lease. Revokes the other
    /// restores that wait for one of them, apart from the running jobs with these ids.
    pub(super) fn replace(
        &mut self,
        command: &CordonUsers,
        job_ids: &BTreeSet<u64>,
    ) -> Result<reply::Kind, Failure> {
        let restore_id = command.restore_id;
        self.standing.remove(&restore_id);
        if command.revokes {
            self.revoke(restore_id);
        } else if !command.users.is_empty() {
            self.check_not_revoked(restore_id)?;
            let cordon = Cordon {
                users: command.users.iter().cloned().collect(),
                lapses_at: Instant::now() + CORDON_LEASE,
            };
            self.revoke_rivals_of(&cordon, job_ids);
            self.standing.insert(restore_id, cordon);
        }
        Ok(reply::Kind::Done(Done {}))
    }

    fn revoke_rivals_of(&mut self, cordon: &Cordon, job_ids: &BTreeSet<u64>) {
        let mut rival_ids = Vec::new();
        for (restore_id, other) in &self.standing {
            if !job_ids.contains(restore_id) && !other.users.is_disjoint(&cordon.users) {
                rival_ids.push(*restore_id);
            }
        }
        for restore_id in rival_ids {
            self.revoke(restore_id);
        }
    }

    fn revoke(&mut self, restore_id: u64) {
        self.standing.remove(&restore_id);
        if self.revoked.len() == REVOKED_MAX {
            self.revoked.pop_front();
        }
        self.revoked.push_back(restore_id);
    }

    /// Fails with CHANGE_REFUSED if a restore was revoked.
    pub(super) fn check_not_revoked(&self, restore_id: u64) -> Result<(), Failure> {
        if !self.revoked.contains(&restore_id) {
            return Ok(());
        }
        let text = format!(
            "restore {} was stopped by another restore, which undoes it or restores the same \
             users; check `cirrus jobs`",
            transaction_text(restore_id)
        );
        Err(Failure::new(Reason::ChangeRefused, text))
    }

    /// Takes a user out of a restore's cordon.
    pub(super) fn lift(&mut self, restore_id: u64, user: &[u8]) {
        if let Some(cordon) = self.standing.get_mut(&restore_id) {
            cordon.users.remove(user);
        }
    }

    /// Drops the cordons that have lapsed, and refuses a command that locks a cordoned user for
    /// another shard.
    #[cold]
    pub(super) fn check_begin(&mut self, command: &Command) -> Result<(), Failure> {
        let now = Instant::now();
        self.standing.retain(|_, cordon| now < cordon.lapses_at);

        if let Some(Kind::Lock(lock)) = &command.kind
            && let Some(user) = lock.users.iter().find(|user| self.contains(user))
        {
            return Err(refusal(user));
        }
        Ok(())
    }

    /// Refuses a command that has written to several users since `start`, if one of them is
    /// cordoned.
    #[cold]
    pub(super) fn check_writes(
        &self,
        command: &Command,
        transaction: &Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        // A transaction that has committed cannot be refused. The restore waits for its unlock.
        let has_committed = matches!(command.kind, Some(Kind::Unlock(_)));
        if has_committed || !describe(command).properties().cause.ties_users() {
            return Ok(());
        }

        let mut users = BTreeSet::new();
        for table in tables::with_user_data() {
            for (key, _) in transaction.written_after(start, table) {
                users.extend(owner_of(table, key, true));
            }
        }
        if users.len() < 2 {
            return Ok(());
        }
        match users.iter().find(|user| self.contains(user)) {
            Some(user) => Err(refusal(user)),
            None => Ok(()),
        }
    }

    pub(super) fn contains(&self, user: &[u8]) -> bool {
        self.standing
            .values()
            .any(|cordon| cordon.users.contains(user))
    }
}

fn refusal(user: &[u8]) -> Failure {
    Failure::awaits_restore(user).retry_after(PAUSE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::MemoryShard;
    use cirrus_proto::internal::v1::Lock;
    use cirrus_proto::v1::BatchRequest;

    use super::*;

    const RESTORE_ID: u64 = 7;
    const NO_JOBS: &BTreeSet<u64> = &BTreeSet::new();

    fn cordon(restore_id: u64, user: &'static str) -> CordonUsers {
        CordonUsers {
            restore_id,
            users: vec![user.into()],
            revokes: false,
        }
    }

    fn cordons_around(user: &'static str) -> Cordons {
        let mut cordons = Cordons::default();
        cordons.replace(&cordon(RESTORE_ID, user), NO_JOBS).unwrap();
        cordons
    }

    fn may_write(cordons: &Cordons, keys: &[&'static str]) -> bool {
        let shard = MemoryShard::default();
        let mut transaction = shard.begin();
        let start = transaction.savepoint();
        for key in keys {
            transaction.put((*key).into(), Bytes::new(), 0, 0).unwrap();
        }
        let batch = Command::own(Kind::Batch(BatchRequest::default()));
        cordons.check_writes(&batch, &transaction, start).is_ok()
    }

    fn lock(user: &'static str) -> Command {
        Command::own(Kind::Lock(Lock {
            users: vec![user.into()],
            ..Lock::default()
        }))
    }

    #[test]
    fn a_cordoned_user_is_only_written_alone_until_it_is_restored() {
        let mut cordons = cordons_around("ada");
        assert!(may_write(&cordons, &["{ada}.a", "{ada}.b"]));
        assert!(may_write(&cordons, &["bob", "eve"]));
        assert!(!may_write(&cordons, &["bob", "{ada}.a"]));

        cordons.lift(RESTORE_ID + 1, b"ada");
        assert!(!may_write(&cordons, &["bob", "{ada}.a"]));
        cordons.lift(RESTORE_ID, b"ada");
        assert!(may_write(&cordons, &["bob", "{ada}.a"]));
    }

    #[test]
    fn a_restore_that_is_repeated_or_undone_can_take_no_further_step() {
        let mut cordons = cordons_around("ada");
        cordons
            .replace(&cordon(RESTORE_ID + 1, "bob"), NO_JOBS)
            .unwrap();
        cordons
            .replace(&cordon(RESTORE_ID, "ada"), NO_JOBS)
            .unwrap();
        assert!(cordons.check_not_revoked(RESTORE_ID).is_ok());

        cordons
            .replace(&cordon(RESTORE_ID + 2, "ada"), NO_JOBS)
            .unwrap();
        assert!(cordons.check_not_revoked(RESTORE_ID).is_err());
        assert!(
            cordons
                .replace(&cordon(RESTORE_ID, "ada"), NO_JOBS)
                .is_err()
        );
        assert!(cordons.check_not_revoked(RESTORE_ID + 2).is_ok());

        let undoing = CordonUsers {
            restore_id: RESTORE_ID + 1,
            users: Vec::new(),
            revokes: true,
        };
        cordons.replace(&undoing, NO_JOBS).unwrap();
        assert!(cordons.check_not_revoked(RESTORE_ID + 1).is_err());
        assert!(may_write(&cordons, &["bob", "eve"]));
    }

    #[test]
    fn another_restore_of_the_same_user_does_not_stop_a_job() {
        let mut cordons = cordons_around("ada");
        let job_ids = BTreeSet::from([RESTORE_ID]);
        cordons
            .replace(&cordon(RESTORE_ID + 1, "ada"), &job_ids)
            .unwrap();
        assert!(cordons.check_not_revoked(RESTORE_ID).is_ok());
    }

    #[test]
    fn no_shard_locks_a_cordoned_user_until_the_cordon_lapses() {
        let mut cordons = cordons_around("ada");
        assert!(cordons.check_begin(&lock("ada")).is_err());
        assert!(cordons.check_begin(&lock("bob")).is_ok());

        cordons.standing.get_mut(&RESTORE_ID).unwrap().lapses_at = Instant::now();
        assert!(cordons.check_begin(&lock("ada")).is_ok());
        assert!(cordons.is_empty());
    }
}
