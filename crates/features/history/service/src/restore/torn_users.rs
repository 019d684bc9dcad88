//! Finds the users of the transactions that a restore could not keep whole.
//!
//! That is rare, so the search for the cut remembers no names. The logs are read a second time
//! instead.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_archive::{ArchivedLog, base_of};
use cirrus_kv::tables::written_users;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::LogCursor;
use cirrus_proto::{Failure, Reason, counted};

use super::plan::RestorePlan;
use crate::transactions::{commit_of, promised_users};

/// For all names. It is half of what our clients accept in one message.
const NAMES_BYTES_MAX: usize = 32 << 20;
/// What a name takes in a message besides its own bytes.
const NAME_OVERHEAD_BYTES: usize = 3;

/// The users of some transactions.
#[derive(Default)]
pub(super) struct TornUsers {
    pub(super) users: BTreeSet<Bytes>,
    /// The transactions of which no part has been found that names all users.
    incomplete_ids: BTreeSet<u64>,
    bytes: usize,
    /// Why a log was not read to its end.
    failure: Option<Failure>,
}

impl TornUsers {
    /// Reads the logs from the backup on, until all users are found. Reads nothing if there are
    /// no transactions.
    pub(super) async fn find(plan: &RestorePlan, transaction_ids: &BTreeSet<u64>) -> TornUsers {
        let mut found = TornUsers {
            incomplete_ids: transaction_ids.clone(),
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
        while !self.incomplete_ids.is_empty() {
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
        if !self.incomplete_ids.contains(&transaction_id) {
            return Ok(());
        }

        self.add_users(written_users(command.effects))?;
        let commit = commit_of(command)?;
        if let Some(promised) = promised_users(command.record, commit.as_ref()) {
            self.add_users(promised)?;
            self.incomplete_ids.remove(&transaction_id);
        }
        Ok(())
    }

    fn add_users(&mut self, users: BTreeSet<Bytes>) -> Result<(), Failure> {
        for user in users {
            if self.users.contains(&user) {
                continue;
            }
            self.bytes += user.len() + NAME_OVERHEAD_BYTES;
            Failure::check_size(
                Reason::ResultTooLarge,
                "the list of users with partly restored transactions",
                self.bytes,
                NAMES_BYTES_MAX,
            )?;
            self.users.insert(user);
        }
        Ok(())
    }

    /// Returns why there may be further users; `None` if all are known.
    pub(super) fn problem(&self) -> Option<String> {
        if self.incomplete_ids.is_empty() {
            return None;
        }
        let transactions = counted(self.incomplete_ids.len(), "transaction");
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
    fn a_commit_names_all_users_and_so_does_an_unlock_unless_they_are_too_many() {
        let mut logs = Logs::default();
        logs.transfer(7, [100, 101, 102, 103]);
        let search = |logs: &Logs, transaction_id: u64, shard_id: u32| {
            let mut found = TornUsers {
                incomplete_ids: BTreeSet::from([transaction_id]),
                ..TornUsers::default()
            };
            for command in logs.commands(shard_id) {
                found.add(&command).unwrap();
            }
            found
        };

        for shard_id in [1, 2] {
            let found = search(&logs, 7, shard_id);
            assert_eq!(found.problem(), None);
            assert_eq!(Vec::from_iter(found.users), [BOB, ADA]);
        }
        assert!(search(&logs, 8, 1).users.is_empty());

        logs.set_written_users(&[]);
        let elsewhere = search(&logs, 7, 2);
        assert!(elsewhere.problem().is_some());
        assert_eq!(Vec::from_iter(elsewhere.users), [BOB]);
    }
}
