//! Finds the users of the transactions that a restore could not keep whole.
//!
//! That is rare, so the search for the cut remembers no names. The logs are read a second time
//! instead.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_archive::{ArchivedLog, base_of};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::LogCursor;
use cirrus_proto::{Failure, Reason, counted};

use super::plan::RestorePlan;
use crate::transactions::ledger::commit_stored_by;
use crate::transactions::users_with_timers_of;

/// For all names. It is half of what our clients accept in one message.
const NAMES_BYTES_MAX: usize = 32 << 20;
/// What a name takes in a message besides its own bytes.
const NAME_OVERHEAD_BYTES: usize = 3;

/// The users of some transactions.
#[derive(Default)]
pub(super) struct TornUsers {
    pub(super) users: BTreeSet<Bytes>,
    /// The transactions whose commits have not been found. Only a commit names all users.
    without_commit: BTreeSet<u64>,
    bytes: usize,
    /// Why a log was not read to its end.
    failure: Option<Failure>,
}

impl TornUsers {
    /// Reads the logs from the backup on, until all commits are found. Reads nothing if there are
    /// no transactions.
    pub(super) async fn find(plan: &RestorePlan, transaction_ids: &BTreeSet<u64>) -> TornUsers {
        let mut found = TornUsers {
            without_commit: transaction_ids.clone(),
            ..TornUsers::default()
        };

        let mut pending = Vec::new();
        for shard in &plan.manifest.shards {
            let (_base, cursor) = base_of(shard);
            pending.push(cursor);
        }
        while let Some(cursor) = pending.pop() {
            // The data is restored, which a failure here must not undo.
            if let Err(failure) = found.read_log(plan, cursor, &mut pending).await {
                found.failure = Some(failure);
            }
        }
        found
    }

    /// Reads one shard's log. Adds the shards that are split off to `pending`.
    async fn read_log(
        &mut self,
        plan: &RestorePlan,
        mut cursor: LogCursor,
        pending: &mut Vec<LogCursor>,
    ) -> Result<(), Failure> {
        let mut log = ArchivedLog::new(plan.archive.clone());
        while !self.without_commit.is_empty() {
            let Some(segment) = log.read(&cursor, 0).await? else {
                break;
            };
            for entry in &segment.entries {
                for command in entry.commands(cursor.shard_id) {
                    self.add(&command)?;
                }
                pending.extend(cursor.pass(entry));
            }
            cursor.finish(&segment);
        }
        Ok(())
    }

    /// Notes the users of a command, if it is a part of a transaction whose users are not known.
    fn add(&mut self, command: &LoggedCommand<'_>) -> Result<(), Failure> {
        let transaction_id = command.record.transaction_id;
        if !self.without_commit.contains(&transaction_id) {
            return Ok(());
        }

        self.add_users(users_with_timers_of(command.effects))?;
        for effect in command.effects {
            if let Some(commit) = commit_stored_by(effect)? {
                self.add_users(users_with_timers_of(&commit.writes))?;
                self.without_commit.remove(&transaction_id);
            }
        }
        Ok(())
    }

    fn add_users(&mut self, users: BTreeSet<Bytes>) -> Result<(), Failure> {
        for user in users {
            if self.users.contains(&user) {
                continue;
            }
            self.bytes += user.len() + NAME_OVERHEAD_BYTES;
            if self.bytes > NAMES_BYTES_MAX {
                return Err(Failure::too_large(
                    Reason::ResultTooLarge,
                    "the list of users",
                    self.bytes,
                    NAMES_BYTES_MAX,
                ));
            }
            self.users.insert(user);
        }
        Ok(())
    }

    /// Returns why there may be further users; `None` if all are known.
    pub(super) fn problem(&self) -> Option<String> {
        if self.without_commit.is_empty() {
            return None;
        }
        let transactions = counted(self.without_commit.len(), "transaction");
        let problem = format!("not all users of {transactions} were found in the archived log");
        Some(match &self.failure {
            Some(failure) => format!("{problem}: {}", failure.message),
            None => problem,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transactions::examples::{ADA, BOB, Logs};

    #[test]
    fn a_commit_names_all_users_and_a_release_only_its_own() {
        let mut logs = Logs::default();
        logs.transfer(7, [100, 101, 102, 103]);
        let search = |transaction_id: u64, shard_id: u32| {
            let mut found = TornUsers {
                without_commit: BTreeSet::from([transaction_id]),
                ..TornUsers::default()
            };
            for command in logs.commands(shard_id) {
                found.add(&command).unwrap();
            }
            found
        };

        let at_home = search(7, 1);
        assert_eq!(at_home.problem(), None);
        assert_eq!(Vec::from_iter(at_home.users), [BOB, ADA]);

        let elsewhere = search(7, 2);
        assert!(elsewhere.problem().is_some());
        assert_eq!(Vec::from_iter(elsewhere.users), [BOB]);
        assert!(search(8, 1).users.is_empty());
    }
}
