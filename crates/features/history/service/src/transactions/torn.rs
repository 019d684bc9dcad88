//! Finds the transactions of which a recovery has lost a part, by comparing what is left in the
//! shards' logs.
//!
//! Each shard goes on from its own best replica. So a commit may name writes that their shard never
//! applies, and a shard may have applied the writes of a commit that is lost.
//!
//! The users are searched each time, and not stored in the catalog: their list has no useful bound,
//! and an erasure would not find their names there.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::tables::written_users;
use cirrus_kv::transactions::FOLLOWED_GAP_MAX_MS;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{LogCursor, LoggedProposal, StoredCommit};
use cirrus_proto::v1::{
    Cause, ListTornTransactions, RecoverResponse, RequestId, SlotRange, TornTransaction,
    TornTransactions,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, counted, time_with_ms};
use prost::Message as _;
use tokio::time::Instant;

use super::ledger::one_slot;
use super::{commit_of, promised_users};
use crate::past::Past;

/// A page takes no further transaction once it has this size. gRPC's clients accept twice as much
/// by default.
const PAGE_BYTES: usize = 2 << 20;
/// For the transactions in all logs. Each part, and each of its users, counts as `ENTRY_BYTES` more
/// than its names.
const COMPARED_BYTES_MAX: usize = 256 << 20;
const ENTRY_BYTES: usize = 128;
/// The search ends this long before the request's deadline, since the operator must learn that the
/// recovery is complete.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// A busy shard may purge the beginning of its log before that is read.
const ATTEMPTS_MAX: usize = 3;

/// Returns the first page of the transactions that a complete recovery has torn.
pub(crate) async fn find(
    past: &Past,
    recovery: &RecoverResponse,
    deadline: Instant,
) -> TornTransactions {
    let Some(lost_since_ms) = first_loss_ms(recovery) else {
        return TornTransactions::default();
    };
    let first_page = ListTornTransactions {
        lost_since_ms,
        ..ListTornTransactions::default()
    };
    list(past, &first_page, deadline).await
}

/// Returns a page of the torn transactions that the logs show now. Nothing is stored, so the
/// search can be repeated. If it fails, or the logs do not reach back far enough, the answer
/// says so.
pub(crate) async fn list(
    past: &Past,
    page: &ListTornTransactions,
    deadline: Instant,
) -> TornTransactions {
    let search_deadline = deadline.checked_sub(ANSWER_TIME).unwrap_or(deadline);
    let searching = search_with_retries(past, page);
    let problem = match tokio::time::timeout_at(search_deadline, searching).await {
        Ok(Ok(torn)) => return torn,
        Ok(Err(failure)) => failure.message,
        Err(_) => "comparing the shards' logs timed out".to_owned(),
    };
    TornTransactions {
        problem,
        lost_since_ms: page.lost_since_ms,
        ..TornTransactions::default()
    }
}

/// Begins the search again if a log was purged while it was read.
async fn search_with_retries(
    past: &Past,
    page: &ListTornTransactions,
) -> Result<TornTransactions, Failure> {
    for _ in 1..ATTEMPTS_MAX {
        match search(past, page).await {
            Err(failure) if failure.reason == Reason::HistoryPurged => {}
            other => return other,
        }
    }
    search(past, page).await
}

/// Reads all that the data shards' logs still have, and compares the parts of transactions.
async fn search(past: &Past, page: &ListTornTransactions) -> Result<TornTransactions, Failure> {
    // Clients write again. Only the transactions with a part before these ends are judged, and
    // they get time to finish.
    let ends = past.path.reader.log_ends(|_| true).await?;
    past.await_unlocks(|_| true, u64::MAX).await?;

    let mut log = past.log_reader();
    let mut starts = Vec::new();
    for end in &ends {
        starts.push(log.log_start(end).await?);
    }

    let mut comparison = Comparison::default();
    let mut splits = Vec::new();
    let add = |entry: &LoggedProposal, cursor: &LogCursor| {
        let is_judged = ends
            .iter()
            .any(|end| end.shard_id == cursor.shard_id && entry.index <= end.index);
        for command in entry.commands(cursor.shard_id) {
            comparison.add(&command, is_judged)?;
        }
        splits.extend(Split::in_entry(entry, cursor.shard_id));
        Ok(ControlFlow::Continue(()))
    };
    log.walk(starts.clone(), 0, |_| true, add).await?;

    extend_through_splits(&mut starts, splits);
    Ok(comparison.torn(&starts, page))
}

/// A split that the search has read in the old shard's log.
struct Split {
    old_shard_id: u32,
    new_shard_id: u32,
    /// The new shard's log continues after this entry.
    index: u64,
}

impl Split {
    fn in_entry(entry: &LoggedProposal, shard_id: u32) -> Option<Split> {
        let proposal = entry.proposal.as_ref()?;
        let is_split = proposal.new_shard_head.is_some();
        let own_slots = proposal.own_slots.filter(|_| is_split)?;
        Some(Split {
            old_shard_id: shard_id,
            // The new shard has the highest id, which is the number of data shards.
            new_shard_id: own_slots.shard_count,
            index: entry.index,
        })
    }
}

/// Gives a new shard's start the time of the old shard's, if no entry is missing between their
/// logs. The old shard's log has the earlier changes of the new one's users.
fn extend_through_splits(starts: &mut [LogCursor], mut splits: Vec<Split>) {
    // A shard has a higher id than the one that it comes from, so this also covers its own splits.
    splits.sort_by_key(|split| split.new_shard_id);

    for split in splits {
        let is_old = |start: &&LogCursor| start.shard_id == split.old_shard_id;
        let Some(old_start) = starts.iter().find(is_old).copied() else {
            continue;
        };
        for start in starts.iter_mut() {
            if start.shard_id == split.new_shard_id && start.index <= split.index {
                start.clock_ms = start.clock_ms.min(old_start.clock_ms);
            }
        }
    }
}

/// Returns the time since which a data shard may have lost changes; `None` if none has.
fn first_loss_ms(recovery: &RecoverResponse) -> Option<u64> {
    // An interrupted recovery no longer knows since when the shards have lost changes.
    if recovery.was_interrupted {
        return Some(0);
    }
    recovery
        .shards
        .iter()
        .filter(|shard| shard.shard_id != CATALOG_SHARD)
        .map(|shard| shard.last_change_at_ms)
        .min()
}

/// What the logs have of one transaction.
#[derive(Default)]
struct Parts {
    described: TornTransaction,
    /// Whether one of the parts was in the logs when the search began.
    is_judged: bool,
    /// Where the commit was, and whose request it was, according to an unlock.
    home_slot: u32,
    first_user: Bytes,
    /// The users whom the transaction promises writes; `None` if no part that was found has them.
    promised: Option<BTreeSet<Bytes>>,
    written: BTreeSet<Bytes>,
    /// The earliest time of a shard that may not have followed the commit's clock, since that was
    /// far ahead. Such a shard logs its part before the time of the commit.
    lagging_ms: Option<u64>,
}

impl Parts {
    /// Notes what a part shows of shards whose clocks were far behind that of the commit.
    fn note_lagging_clocks(&mut self, command: &LoggedCommand<'_>, commit: Option<&StoredCommit>) {
        let committed_at_ms = command.committed_at_ms();
        let mut times_ms = Vec::from_iter(self.lagging_ms);
        if command.at_ms < committed_at_ms {
            times_ms.push(command.at_ms);
        }

        for receipt in commit.iter().flat_map(|commit| &commit.receipts) {
            if committed_at_ms.saturating_sub(receipt.locked_at_ms) > FOLLOWED_GAP_MAX_MS {
                times_ms.push(receipt.locked_at_ms);
            }
        }
        self.lagging_ms = times_ms.into_iter().min();
    }

    /// Returns the users whose parts are missing, although their logs begin before `before_ms`.
    /// `starts` has the places at which the logs begin.
    fn missing_users(&self, starts: &[LogCursor], before_ms: u64) -> Vec<Bytes> {
        let log_reaches_back = |slot: SlotRange| {
            starts
                .iter()
                .any(|start| start.follows(slot) && start.clock_ms < before_ms)
        };

        match &self.promised {
            Some(promised) => promised
                .difference(&self.written)
                .filter(|user| log_reaches_back(SlotRange::of_key(user)))
                .cloned()
                .collect(),
            // The commit is lost, and had so many users that the unlocks only name the first.
            None if log_reaches_back(one_slot(self.home_slot)) => vec![self.first_user.clone()],
            None => Vec::new(),
        }
    }
}

#[derive(Default)]
struct Comparison {
    transactions: BTreeMap<u64, Parts>,
    bytes: usize,
}

impl Comparison {
    /// Notes a command, if it is a part of a transaction across shards.
    fn add(&mut self, command: &LoggedCommand<'_>, is_judged: bool) -> Result<(), Failure> {
        let record = command.record;
        // The parts of a restore of users have an id as well, but no commit.
        if record.transaction_id == 0 || record.cause() == Cause::Restore {
            return Ok(());
        }

        let commit = commit_of(command)?;
        let parts = self.transactions.entry(record.transaction_id).or_default();
        parts.described = describe_transaction(command);
        parts.is_judged |= is_judged;
        parts.note_lagging_clocks(command, commit.as_ref());
        if command.is_unlock() {
            parts.home_slot = record.home_slot;
            parts.first_user = Bytes::copy_from_slice(&record.routing_key);
        }

        let mut name_bytes = size_of_names([&record.routing_key]);
        if parts.promised.is_none() {
            parts.promised = promised_users(record, commit.as_ref());
            name_bytes += size_of_names(parts.promised.iter().flatten());
        }
        let mut written = written_users(command.effects);
        name_bytes += size_of_names(&written);
        parts.written.append(&mut written);

        self.bytes += name_bytes + record.procedure.len() + ENTRY_BYTES;
        Failure::check_size(
            Reason::ResultTooLarge,
            "the list of transactions to check for lost writes",
            self.bytes,
            COMPARED_BYTES_MAX,
        )
    }

    /// Returns a page of the transactions that have both kept and lost a part, the oldest first.
    /// `starts` has the places at which the logs begin.
    fn torn(self, starts: &[LogCursor], page: &ListTornTransactions) -> TornTransactions {
        let mut transactions = Vec::new();
        let mut undecided_count = 0;
        for parts in self.transactions.into_values() {
            if !parts.is_judged || parts.written.is_empty() {
                continue;
            }

            // A part that belongs before the start of its log was purged, and not lost. With a gap
            // between the clocks, it can belong anywhere between these two times.
            let latest_ms = parts.described.committed_at_ms;
            let earliest_ms = parts.lagging_ms.unwrap_or(latest_ms);
            let lost_users = parts.missing_users(starts, earliest_ms);
            if parts.missing_users(starts, latest_ms) != lost_users {
                undecided_count += 1;
            }

            if !lost_users.is_empty() {
                transactions.push(TornTransaction {
                    kept_users: parts.written.into_iter().collect(),
                    lost_users,
                    has_unnamed_users: parts.promised.is_none(),
                    ..parts.described
                });
            }
        }

        transactions.sort_by_key(position);
        let problem = describe_short_log(starts, page.lost_since_ms)
            .or_else(|| describe_undecided(undecided_count));
        TornTransactions {
            problem: problem.unwrap_or_default(),
            ..select_page(transactions, page)
        }
    }
}

/// Returns the memory that these names take in a comparison, in bytes.
fn size_of_names<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> usize {
    names.into_iter().map(|name| name.len() + ENTRY_BYTES).sum()
}

/// Returns a transaction's place in the list: its time, and then its id.
fn position(transaction: &TornTransaction) -> (u64, u64) {
    (transaction.committed_at_ms, transaction.transaction_id)
}

/// Returns one page of a sorted list.
fn select_page(all: Vec<TornTransaction>, page: &ListTornTransactions) -> TornTransactions {
    let mut torn = TornTransactions {
        count: all.len() as u64,
        lost_since_ms: page.lost_since_ms,
        ..TornTransactions::default()
    };

    let after = (page.after_committed_at_ms, page.after_transaction_id);
    let mut bytes = 0;
    for transaction in all.into_iter().filter(|one| position(one) > after) {
        if bytes >= PAGE_BYTES {
            torn.next_page = torn.transactions.last().map(|last| ListTornTransactions {
                lost_since_ms: page.lost_since_ms,
                after_committed_at_ms: last.committed_at_ms,
                after_transaction_id: last.transaction_id,
            });
            break;
        }
        bytes += transaction.encoded_len();
        torn.transactions.push(transaction);
    }
    torn
}

/// Describes the transaction of which a command is a part, without its users.
fn describe_transaction(command: &LoggedCommand<'_>) -> TornTransaction {
    let record = command.record;
    let request_id = (!record.client_id.is_empty()).then(|| RequestId {
        client_id: Bytes::copy_from_slice(&record.client_id),
        sequence: record.sequence,
        ..RequestId::default()
    });
    TornTransaction {
        transaction_id: record.transaction_id,
        committed_at_ms: command.committed_at_ms(),
        procedure: record.procedure.clone(),
        request_id,
        ..TornTransaction::default()
    }
}

/// Names the log that begins last, if it begins after the first loss. Further transactions may then
/// be torn.
fn describe_short_log(starts: &[LogCursor], lost_since_ms: u64) -> Option<String> {
    let latest_start = starts
        .iter()
        .filter(|start| start.clock_ms > lost_since_ms)
        .max_by_key(|start| start.clock_ms)?;
    Some(format!(
        "the log of shard {} only reaches back to {}",
        latest_start.shard_id,
        time_with_ms(latest_start.clock_ms)
    ))
}

/// Says that the missing parts of this many transactions may be either lost or purged.
fn describe_undecided(count: usize) -> Option<String> {
    if count == 0 {
        return None;
    }
    let transactions = counted(count, "transaction");
    Some(format!(
        "the logs do not show whether parts of {transactions} are lost or only purged, since the \
         shards' clocks were far apart"
    ))
}

#[cfg(test)]
mod tests {
    use cirrus_kv::effect;
    use cirrus_kv::tables::timer_keys::record_key;
    use cirrus_proto::internal::v1::{CommandRecord, Table};
    use cirrus_proto::v1::TimerId;

    use super::super::examples::{ADA, BOB, Logs, commit, cursor};
    use super::*;

    fn first_page() -> ListTornTransactions {
        ListTornTransactions {
            lost_since_ms: 50,
            ..ListTornTransactions::default()
        }
    }

    /// Transaction 7 moves something from ada in shard 1 to bob in shard 2. Each shard keeps this
    /// many of its commands.
    fn torn_after(kept: [usize; 2], starts_ms: [u64; 2]) -> TornTransactions {
        let mut logs = Logs::default();
        logs.transfer(7, [100, 101, 102, 103]);
        torn_in(&logs, kept, starts_ms)
    }

    fn torn_in(logs: &Logs, kept: [usize; 2], starts_ms: [u64; 2]) -> TornTransactions {
        let mut comparison = Comparison::default();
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
        comparison.torn(&starts, &first_page())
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
            comparison
                .torn(&[cursor(1), cursor(2)], &first_page())
                .transactions[0]
                .lost_users,
            [BOB]
        );
    }

    #[test]
    fn a_purged_part_is_not_taken_for_lost_because_the_commits_clock_was_ahead() {
        let mut logs = Logs::default();
        logs.transfer(7, [30, 9000, 32, 9001]);

        let purged = torn_in(&logs, [2, 0], [0, 40]);
        assert_eq!(purged.count, 0);
        assert!(purged.problem.contains("1 transaction"), "{purged:?}");

        let lost = torn_in(&logs, [2, 1], [0, 20]);
        assert_eq!(lost.transactions[0].lost_users, [BOB]);
        assert_eq!(lost.problem, "");
    }

    #[test]
    fn a_purged_part_is_not_lost_but_makes_the_list_uncertain() {
        let torn = torn_after([0, 2], [103, 0]);
        assert!(
            torn.count == 0 && torn.problem.contains("shard 1 only reaches back"),
            "{torn:?}"
        );
        let whole = torn_after([2, 2], [50, 40]);
        assert!(whole.count == 0 && whole.problem.is_empty(), "{whole:?}");
    }

    #[test]
    fn all_users_of_a_lost_commit_are_named_or_the_list_says_that_they_are_not() {
        let mut logs = Logs::default();
        logs.transfer(7, [100, 101, 102, 103]);

        // The transaction has also written to two users who are in no part that is left.
        logs.set_written_users(&[BOB, ADA, "c", "d"]);
        let named = torn_in(&logs, [0, 2], [0, 0]).transactions.remove(0);
        assert_eq!(named.lost_users, [ADA, "c", "d"]);
        assert!(!named.has_unnamed_users);

        logs.set_written_users(&[]);
        let unnamed = torn_in(&logs, [0, 2], [0, 0]).transactions.remove(0);
        assert_eq!(unnamed.lost_users, [ADA]);
        assert!(unnamed.has_unnamed_users);
        assert!(!torn_in(&logs, [2, 1], [0, 0]).transactions[0].has_unnamed_users);
    }

    #[test]
    fn the_log_of_a_new_shard_reaches_back_as_far_as_the_logs_that_it_continues() {
        let start = |shard_id: u32, index: u64, clock_ms: u64| LogCursor {
            shard_id,
            index,
            clock_ms,
            ..LogCursor::default()
        };
        let split = |old_shard_id: u32, new_shard_id: u32, index: u64| Split {
            old_shard_id,
            new_shard_id,
            index,
        };
        // Shard 4 has purged some of its own entries.
        let mut starts = [
            start(1, 5, 10),
            start(2, 20, 60),
            start(3, 30, 70),
            start(4, 45, 80),
        ];
        let splits = vec![split(2, 3, 30), split(1, 4, 40), split(1, 2, 20)];

        extend_through_splits(&mut starts, splits);
        assert_eq!(starts.map(|start| start.clock_ms), [10, 10, 10, 80]);
        assert_eq!(describe_short_log(&starts[..3], 50), None);
    }

    #[test]
    fn the_pages_together_name_every_user_of_every_transaction() {
        let users = |prefix: &str| -> BTreeSet<Bytes> {
            let name = |number: u32| Bytes::from(format!("{prefix}{number:050}"));
            (0..25).map(name).collect()
        };
        let kept = users("kept");
        let lost = users("lost");
        let comparison = || {
            let mut comparison = Comparison::default();
            for transaction_id in 1..=2000 {
                // Many transactions share a time, also where a page ends.
                let described = TornTransaction {
                    transaction_id,
                    committed_at_ms: 100 + transaction_id % 3,
                    ..TornTransaction::default()
                };
                let parts = Parts {
                    described,
                    is_judged: true,
                    promised: Some(lost.clone()),
                    written: kept.clone(),
                    ..Parts::default()
                };
                comparison.transactions.insert(transaction_id, parts);
            }
            comparison
        };

        let mut ids = Vec::new();
        let mut page_count = 0;
        let mut next_page = Some(first_page());
        while let Some(page) = next_page {
            let torn = comparison().torn(&[cursor(1), cursor(2)], &page);
            for transaction in torn.transactions {
                assert!(transaction.kept_users.iter().eq(&kept));
                assert!(transaction.lost_users.iter().eq(&lost));
                ids.push(transaction.transaction_id);
            }
            page_count += 1;
            next_page = torn.next_page;
        }
        ids.sort_unstable();
        assert!(page_count > 1 && ids.into_iter().eq(1..=2000));
    }
}
