//! Writes the logs of two shards for tests. Ada is in shard 1, which is the home of all
//! transactions, and bob in shard 2.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_kv::effect;
use cirrus_kv::transactions::{commits, locks};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{
    CommandRecord, Effect, LockReceipt, LogCursor, LoggedProposal, Proposal, StoredCommit,
    StoredLock, StoredLocks, Table,
};
use cirrus_proto::v1::{Cause, SlotRange};
use prost::Message as _;

/// Slot 3,300.
pub(crate) const ADA: &str = "b";
/// Slot 15,495.
pub(crate) const BOB: &str = "a";

/// Returns the cursor before a shard's log.
pub(crate) fn cursor(shard_id: u32) -> LogCursor {
    LogCursor {
        shard_id,
        slots: Some(SlotRange::at_founding(shard_id, 2)),
        ..LogCursor::default()
    }
}

/// Returns a write whose value is the transaction's id.
pub(crate) fn write(user: &'static str, transaction_id: u64) -> Effect {
    effect::put(Table::Data, user.into(), transaction_id.to_string().into())
}

/// Returns the effect that locks bob.
pub(crate) fn lock(transaction_id: u64, token: u64, locked_at_ms: u64) -> Effect {
    let lock = StoredLock {
        transaction_id,
        token,
        locked_at_ms,
        users: vec![BOB.into()],
        ..StoredLock::default()
    };
    effect::put(
        Table::Meta,
        bucket(),
        StoredLocks { locks: vec![lock] }.encode_to_vec().into(),
    )
}

fn bucket() -> Bytes {
    [locks::PREFIX, &[0]].concat().into()
}

/// Returns the effect that stores a commit record with a write to bob.
pub(crate) fn commit(
    transaction_id: u64,
    token: u64,
    locked_at_ms: u64,
    committed_at_ms: u64,
) -> Effect {
    let receipts = vec![LockReceipt {
        slots: cursor(2).slots,
        token,
        buckets: 1,
        locked_at_ms,
    }];
    let writes = vec![write(BOB, transaction_id)];
    let commit = StoredCommit {
        transaction_id,
        committed_at_ms,
        receipts,
        writes,
        ..StoredCommit::default()
    };
    let key = [commits::PREFIX, &transaction_id.to_be_bytes()].concat();
    effect::put(Table::Meta, key.into(), commit.encode_to_vec().into())
}

/// Each entry has one command.
#[derive(Default)]
pub(crate) struct Logs(BTreeMap<u32, Vec<LoggedProposal>>);

impl Logs {
    pub(crate) fn push(
        &mut self,
        shard_id: u32,
        clock_ms: u64,
        record: CommandRecord,
        effects: Vec<Effect>,
    ) {
        let log = self.0.entry(shard_id).or_default();
        let effect_count = effects.len() as u32;
        let commands = vec![CommandRecord {
            effect_count,
            cause: Cause::Transact.into(),
            ..record
        }];
        let proposal = Some(Proposal {
            clock_ms,
            commands,
            effects,
            ..Proposal::default()
        });
        log.push(LoggedProposal {
            index: log.len() as u64 + 1,
            proposal,
        });
    }

    /// Adds a transaction that writes to both users, with the times of its lock, commit, unlock
    /// and forget.
    pub(crate) fn transfer(
        &mut self,
        id: u64,
        [lock_ms, commit_ms, unlock_ms, forget_ms]: [u64; 4],
    ) {
        let origin = CommandRecord {
            transaction_id: id,
            routing_key: ADA.into(),
            ..CommandRecord::default()
        };
        let token = id + 1000;
        let unlocked = CommandRecord {
            committed_at_ms: commit_ms,
            written_users: vec![BOB.into(), ADA.into()],
            ..origin.clone()
        };
        let commit = commit(id, token, lock_ms, commit_ms);
        let forget = effect::delete(Table::Meta, commit.key.clone());
        self.push(
            2,
            lock_ms,
            CommandRecord::default(),
            vec![lock(id, token, lock_ms)],
        );
        self.push(1, commit_ms, origin, vec![write(ADA, id), commit]);
        self.push(
            2,
            unlock_ms,
            unlocked,
            vec![write(BOB, id), effect::delete(Table::Meta, bucket())],
        );
        self.push(1, forget_ms, CommandRecord::default(), vec![forget]);
    }

    /// Replaces the list of users in all unlocks so far. An empty one stands for too many.
    pub(crate) fn set_written_users(&mut self, users: &[&'static str]) {
        let entries = self.0.values_mut().flatten();
        for proposal in entries.filter_map(|entry| entry.proposal.as_mut()) {
            for record in &mut proposal.commands {
                if record.committed_at_ms != 0 {
                    record.written_users = users.iter().copied().map(Bytes::from).collect();
                }
            }
        }
    }

    pub(crate) fn commands(&self, shard_id: u32) -> impl Iterator<Item = LoggedCommand<'_>> {
        self.0
            .get(&shard_id)
            .into_iter()
            .flatten()
            .flat_map(move |entry| entry.commands(shard_id))
    }
}
