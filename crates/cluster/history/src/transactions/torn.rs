//! Finds the transactions of which a recovery has lost a part, by comparing what is left in the
//! shards' logs.
//!
//! Each shard goes on from its own best replica. So a commit may name writes that their shard never
//! applies, and a shard may have applied the writes of a commit that is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{Blank, LogCursor};
use cirrus_proto::v1::{RecoverResponse, RequestId, SlotRange, TornTransaction, TornTransactions};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, time_with_ms};
use cirrus_routing::ReplicaReader;
use tokio::time::Instant;

use super::ledger::{commit_stored_by, one_slot};
use super::users_with_timers_of;
use crate::past::Past;

const TRANSACTIONS_SHOWN: usize = 1000;
const USERS_SHOWN: usize = 10;
/// For the transactions in all logs. Each part, and each of its users, counts as `ENTRY_BYTES` more
/// than its names.
const COMPARED_BYTES_MAX: usize = 256 << 20;
const ENTRY_BYTES: usize = 128;
/// The search ends this long before the request's deadline, since the operator must learn that the
/// recovery is complete.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// A busy shard may purge the beginning of its log before that is read.
const ATTEMPTS_MAX: usize = 3;

/// Searches the logs after a recovery.
pub struct TornSearch {
    reader: Arc<ReplicaReader>,
    past: Arc<Past>,
}

impl TornSearch {
    /// Creates a search that has not read any log yet.
    pub fn new(reader: &Arc<ReplicaReader>, past: &Arc<Past>) -> Arc<Self> {
        Arc::new(TornSearch {
            reader: reader.clone(),
            past: past.clone(),
        })
    }

    /// Returns the transactions that a complete recovery has torn. If the search fails, or the logs
    /// do not reach back far enough, the answer says so.
    pub async fn find(&self, recovery: &RecoverResponse, deadline: Instant) -> TornTransactions {
        let data_shards = recovery
            .shards
            .iter()
            .filter(|shard| shard.shard_id != CATALOG_SHARD);
        // An interrupted recovery no longer knows since when the shards have lost changes.
        let lost_since_ms = data_shards
            .map(|shard| shard.last_change_at_ms)
            .chain(recovery.was_interrupted.then_some(0));
        let Some(lost_since_ms) = lost_since_ms.min() else {
            return TornTransactions::default();
        };
        let searching = async {
            for _ in 1..ATTEMPTS_MAX {
                match self.search(lost_since_ms).await {
                    Err(failure) if failure.reason == Reason::HistoryPurged => {}
                    other => return other,
                }
            }
            self.search(lost_since_ms).await
        };
        let problem = match tokio::time::timeout_at(
            deadline.checked_sub(ANSWER_TIME).unwrap_or(deadline),
            searching,
        )
        .await
        {
            Ok(Ok(torn)) => return torn,
            Ok(Err(failure)) => failure.message,
            Err(_) => "the logs were not compared in time".to_owned(),
        };
        TornTransactions {
            problem,
            ..TornTransactions::default()
        }
    }

    async fn search(&self, lost_since_ms: u64) -> Result<TornTransactions, Failure> {
        // Clients write again. Only the transactions with a part before these ends are judged, and
        // they get time to finish.
        let ends = self.reader.log_ends(|_| true).await?;
        self.past.await_releases(|_| true, u64::MAX).await?;
        let mut starts = Vec::new();
        for end in &ends {
            let answer = self
                .reader
                .ask_replicas(end.shard_id, Kind::LogStart(Blank {}))
                .await?;
            starts.push(LogCursor {
                slots: end.slots,
                ..answer.position.unwrap_or_default()
            });
        }
        let mut comparison = Comparison::default();
        let add = |command: &LoggedCommand<'_>, _: &LogCursor| {
            let is_before = |end: &LogCursor| {
                end.shard_id == command.address.shard_id && command.address.index <= end.index
            };
            comparison.add(command, ends.iter().any(is_before))
        };
        self.past
            .log_reader()
            .visit(starts.clone(), 0, |_| true, add)
            .await?;
        Ok(comparison.torn(&starts, lost_since_ms))
    }
}

/// What the logs have of one transaction.
#[derive(Default)]
struct Parts {
    described: TornTransaction,
    is_judged: bool,
    home_slot: u32,
    first_user: Bytes,
    /// The users whom the commit record promises writes; `None` if the commit was not found.
    promised: Option<BTreeSet<Bytes>>,
    written: BTreeSet<Bytes>,
}

#[derive(Default)]
struct Comparison {
    transactions: BTreeMap<u64, Parts>,
    bytes: usize,
}

impl Comparison {
    fn add(&mut self, command: &LoggedCommand<'_>, is_judged: bool) -> Result<(), Failure> {
        let record = command.record;
        if record.transaction_id == 0 {
            return Ok(());
        }
        let parts = self.transactions.entry(record.transaction_id).or_default();
        let mut written = users_with_timers_of(command.effects);
        let client_id = Bytes::copy_from_slice(&record.client_id);
        let sequence = record.sequence;
        parts.described = TornTransaction {
            transaction_id: record.transaction_id,
            committed_at_ms: command.committed_at_ms(),
            procedure: record.procedure.clone(),
            request_id: (!client_id.is_empty()).then(|| RequestId {
                client_id,
                sequence,
                ..RequestId::default()
            }),
            ..TornTransaction::default()
        };
        parts.is_judged |= is_judged;
        if command.is_release() {
            parts.home_slot = record.home_slot;
            parts.first_user = Bytes::copy_from_slice(&record.routing_key);
        }
        for effect in command.effects {
            if let Some(commit) = commit_stored_by(effect)? {
                parts.promised = Some(users_with_timers_of(&commit.writes));
            }
        }
        let names = written
            .iter()
            .chain(parts.promised.iter().flatten())
            .chain([&record.routing_key]);
        self.bytes += names.map(|name| name.len() + ENTRY_BYTES).sum::<usize>()
            + record.procedure.len()
            + ENTRY_BYTES;
        parts.written.append(&mut written);
        match self.bytes {
            ..=COMPARED_BYTES_MAX => Ok(()),
            bytes => Err(Failure::too_large(
                Reason::ResultTooLarge,
                "the list of transactions",
                bytes,
                COMPARED_BYTES_MAX,
            )),
        }
    }

    /// `starts` has the places at which the logs begin. A part that belongs before them was purged,
    /// and not lost.
    fn torn(self, starts: &[LogCursor], lost_since_ms: u64) -> TornTransactions {
        let mut transactions = Vec::new();
        for parts in self
            .transactions
            .into_values()
            .filter(|parts| parts.is_judged && !parts.written.is_empty())
        {
            let at_ms = parts.described.committed_at_ms;
            let would_show = |slot| {
                starts
                    .iter()
                    .any(|start| start.follows(slot) && start.clock_ms < at_ms)
            };
            let lost_users: Vec<Bytes> = match &parts.promised {
                Some(promised) => {
                    let missing = promised
                        .difference(&parts.written)
                        .filter(|user| would_show(SlotRange::of_key(user)));
                    missing.take(USERS_SHOWN).cloned().collect()
                }
                None => would_show(one_slot(parts.home_slot))
                    .then_some(parts.first_user)
                    .into_iter()
                    .collect(),
            };
            if !lost_users.is_empty() {
                let kept_users = parts.written.into_iter().take(USERS_SHOWN).collect();
                transactions.push(TornTransaction {
                    kept_users,
                    lost_users,
                    ..parts.described
                });
            }
        }
        let count = transactions.len() as u64;
        transactions.sort_by_key(|transaction| transaction.committed_at_ms);
        transactions.truncate(TRANSACTIONS_SHOWN);
        let too_short = starts
            .iter()
            .filter(|start| start.clock_ms > lost_since_ms)
            .max_by_key(|start| start.clock_ms);
        let problem = too_short.map(|start| {
            format!(
                "the log of shard {} only reaches back to {}",
                start.shard_id,
                time_with_ms(start.clock_ms)
            )
        });
        TornTransactions {
            count,
            transactions,
            problem: problem.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::effect;
    use cirrus_kv::tables::timer_keys::record_key;
    use cirrus_proto::internal::v1::{CommandRecord, Table};
    use cirrus_proto::v1::TimerId;

    use super::super::examples::{ADA, BOB, Logs, commit, cursor};
    use super::*;

    /// Transaction 7 moves something from ada in shard 1 to bob in shard 2. Each shard keeps this
    /// many of its commands.
    fn torn_after(kept: [usize; 2], starts_ms: [u64; 2]) -> TornTransactions {
        let mut logs = Logs::default();
        let mut comparison = Comparison::default();
        logs.transfer(7, [100, 101, 102, 103]);
        for (shard_id, kept) in (1..).zip(kept) {
            logs.commands(shard_id)
                .take(kept)
                .try_for_each(|command| comparison.add(&command, true))
                .unwrap();
        }
        let starts = [1, 2].map(|shard_id| LogCursor {
            clock_ms: starts_ms[shard_id as usize - 1],
            ..cursor(shard_id)
        });
        comparison.torn(&starts, 50)
    }

    #[test]
    fn a_transaction_is_named_if_either_side_is_lost() {
        let sides = |kept| {
            let sides = torn_after(kept, [0, 0]).transactions.into_iter();
            sides
                .map(|one| (one.transaction_id, one.kept_users, one.lost_users))
                .collect::<Vec<_>>()
        };
        assert_eq!(sides([2, 1]), [(7, vec![ADA.into()], vec![BOB.into()])]);
        assert_eq!(sides([0, 2]), [(7, vec![BOB.into()], vec![ADA.into()])]);
        assert_eq!([sides([2, 2]), sides([0, 1])], [[], []]);
    }

    #[test]
    fn a_message_is_named_if_its_sender_has_lost_nothing_and_its_receiver_the_delivery() {
        let mut logs = Logs::default();
        let mut comparison = Comparison::default();
        let id = TimerId {
            user: ADA.into(),
            receiver: BOB.into(),
            sequence: 1,
            ..TimerId::default()
        };
        let record = CommandRecord {
            transaction_id: 7,
            ..CommandRecord::default()
        };
        logs.push(
            1,
            101,
            record,
            vec![
                effect::delete(Table::Objects, record_key(&id)),
                commit(7, 1007, 100, 101),
            ],
        );
        logs.commands(1)
            .try_for_each(|command| comparison.add(&command, true))
            .unwrap();
        assert_eq!(
            comparison.torn(&[cursor(1), cursor(2)], 50).transactions[0].lost_users,
            [BOB]
        );
    }

    #[test]
    fn a_purged_part_is_not_lost_but_makes_the_list_uncertain() {
        let torn = torn_after([0, 2], [103, 0]);
        assert!(
            torn.count == 0 && torn.problem.contains("shard 1 only reaches back"),
            "{torn:?}"
        );
        assert_eq!(torn_after([2, 2], [50, 40]), TornTransactions::default());
    }
}
