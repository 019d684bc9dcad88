//! Reads the transactions that may tie the users of a restore to others: those across shards, and
//! commands that wrote to several users.
//!
//! A delivered message counts as a transaction, too. Its sender's part is the command that has sent
//! it, since whoever undoes that must also undo what the handler did.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_archive::included_by;
use cirrus_encryption::Keys;
use cirrus_kv::effect::value_after;
use cirrus_kv::tables::timer_keys::{id_of_record, is_timer_entry};
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{LogCursor, StoredTimer};
use cirrus_proto::v1::{Cause, Moment, SlotRange};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::partners::Part;
use crate::past::Past;
use crate::transactions::users_of;

/// For the parts that are held at once. Each counts as `PART_BYTES` more than its user's name.
const BYTES_MAX: usize = 256 << 20;
const PART_BYTES: usize = 192;
/// A part may have an earlier time than its commit, if its shard has not followed the other one's
/// clock.
const CLOCKS_APART_MS: u64 = 60_000;

/// Returns the parts of the transactions that are undone if users go back to these moments. If
/// `is_transitive`, also returns all others since then. Reads the logs of other shards only if a
/// transaction leads there.
pub(super) async fn shared_commands(
    past: &Past,
    keys: &Keys,
    moments: &BTreeMap<Bytes, Moment>,
    is_transitive: bool,
) -> Result<Vec<Vec<Part>>, Failure> {
    let slots: BTreeSet<u32> = moments
        .keys()
        .map(|user| SlotRange::of_user(user).first)
        .collect();
    let has_user = |range: SlotRange| slots.range(range.first..=range.last).next().is_some();
    let is_undone = |parts: &[Part]| parts.iter().any(|part| part.is_undone(moments));

    // First, only the shards of these users are read.
    let undone = read(past, keys, earliest_ms(moments), has_user, |_, parts| {
        is_undone(parts)
    })
    .await?;
    let needs_other_shards = is_transitive || !undone.across.is_empty();
    if !needs_other_shards {
        return Ok(undone.within);
    }
    let first_commit_ms = undone
        .all()
        .flatten()
        .map(|part| part.committed_at_ms)
        .min();
    let Some(first_commit_ms) = first_commit_ms else {
        return Ok(Vec::new());
    };

    // Then all shards are read, from just before the first transaction that is undone.
    let is_needed = |transaction_id, parts: &[Part]| {
        is_transitive || undone.across.contains_key(&transaction_id) || is_undone(parts)
    };
    let after_ms = first_commit_ms.saturating_sub(1);
    let needed = read(past, keys, after_ms, |_| true, is_needed).await?;

    let mut transactions = needed.within;
    transactions.extend(needed.across.into_values());
    Ok(transactions)
}

/// Returns the time of the earliest of these moments; `u64::MAX` if there is none.
pub(super) fn earliest_ms(moments: &BTreeMap<Bytes, Moment>) -> u64 {
    let times = moments.values().map(|moment| moment.at_ms);
    times.min().unwrap_or(u64::MAX)
}

#[derive(Default)]
struct Transactions {
    /// Those across shards, by their ids.
    across: BTreeMap<u64, Vec<Part>>,
    /// The commands that wrote to several users of one shard.
    within: Vec<Vec<Part>>,
    /// The sending of each message that is not delivered yet, by its record's key.
    sent: BTreeMap<Bytes, Part>,
    bytes: usize,
}

impl Transactions {
    fn all(&self) -> impl Iterator<Item = &Vec<Part>> {
        self.across.values().chain(&self.within)
    }

    /// Counts more memory as held, and fails if that exceeds the limit.
    fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes;
        if self.bytes > BYTES_MAX {
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "the list of the transactions since that moment",
                self.bytes,
                BYTES_MAX,
            ));
        }
        Ok(())
    }

    /// Tracks messages from their sending to their deletion. Adds the messages that this command
    /// sends to `sent`. For each message that it deletes, returns the part of the command that sent
    /// it, unless that was before `since_ms`.
    fn follow_messages(
        &mut self,
        command: &LoggedCommand<'_>,
        keys: &Keys,
        since_ms: u64,
    ) -> Result<Vec<Part>, Failure> {
        let mut deleted = Vec::new();
        for effect in command.effects {
            if !is_timer_entry(effect.table(), &effect.key) {
                continue;
            }
            let Some(id) = id_of_record(&effect.key) else {
                continue;
            };
            let is_message = !id.receiver.is_empty();
            if !is_message {
                continue;
            }

            // `sent` holds the key, and the sender's name, which is part of the key.
            let bytes = 2 * effect.key.len() + PART_BYTES;
            let opened = keys.open_effect(effect)?;
            // An effect without a value deletes the message.
            let Some(record) = value_after(&opened) else {
                if let Some(sending) = self.sent.remove(&effect.key) {
                    self.bytes -= bytes;
                    deleted.push(sending);
                }
                continue;
            };

            // A record is written again after each failure, and when its turn has come.
            if self.sent.contains_key(&effect.key) {
                continue;
            }
            let message = StoredTimer::decode(&record[..]).map_err(Failure::internal)?;
            if message.created_at_ms >= since_ms {
                self.hold(bytes)?;
                let key = Bytes::copy_from_slice(&effect.key);
                self.sent.insert(key, part_of(command, id.user));
            }
        }
        Ok(deleted)
    }

    /// Keeps the parts of a command. Its `transaction_id` is 0 if it stayed within one shard.
    fn add(&mut self, transaction_id: u64, mut parts: Vec<Part>) -> Result<(), Failure> {
        self.hold(parts.iter().map(|part| part.user.len() + PART_BYTES).sum())?;
        match transaction_id {
            0 => self.within.push(parts),
            id => self.across.entry(id).or_default().append(&mut parts),
        }
        Ok(())
    }
}

/// Reads the wanted shards' logs after a time, and keeps the commands that are needed, given their
/// transaction's id and their parts.
async fn read(
    past: &Past,
    keys: &Keys,
    after_ms: u64,
    is_wanted: impl Fn(SlotRange) -> bool,
    is_needed: impl Fn(u64, &[Part]) -> bool,
) -> Result<Transactions, Failure> {
    let since_ms = after_ms.saturating_sub(CLOCKS_APART_MS);
    let manifest = past.archive().await?.manifest_until(after_ms).await?;
    let starts = manifest.shards.iter().map(included_by).collect();
    past.await_releases(&is_wanted, u64::MAX).await?;

    let ring = keys.ring()?;
    let mut found = Transactions::default();
    let add = |command: &LoggedCommand<'_>, _: &LogCursor| {
        if command.at_ms < since_ms {
            return Ok(());
        }
        let record = command.record;

        // Only a delivery ties a message's sender to the command that deletes it.
        let mut parts = found.follow_messages(command, keys, since_ms)?;
        if record.cause() != Cause::Message {
            parts.clear();
        }

        let mut users = users_of(command.effects);
        let is_shared = record.transaction_id != 0 || users.len() + parts.len() >= 2;
        if !is_shared || !is_request(record.cause()) {
            return Ok(());
        }

        // Leave out users who were erased after this command. A new user with the same name has
        // another generation, and took no part in it.
        users.retain(|user| {
            let holder = ring.as_ref().and_then(|ring| ring.generation_of(user));
            holder.is_none_or(|holder| record.generations.contains(&holder))
        });
        parts.extend(users.into_iter().map(|user| part_of(command, user)));
        if is_needed(record.transaction_id, &parts) {
            found.add(record.transaction_id, parts)
        } else {
            Ok(())
        }
    };
    past.log_reader()
        .visit(
            starts,
            since_ms,
            |cursor| cursor.slots.is_some_and(&is_wanted),
            add,
        )
        .await?;
    Ok(found)
}

fn part_of(command: &LoggedCommand<'_>, user: Bytes) -> Part {
    Part {
        user,
        address: command.address,
        at_ms: command.at_ms,
        committed_at_ms: command.committed_at_ms(),
    }
}

/// Whether a command with this cause ties its users together. The cluster's own work changes many
/// users at once, who have nothing to do with each other. An erasure counts as a `Delete`.
fn is_request(cause: Cause) -> bool {
    !matches!(
        cause,
        Cause::Unspecified
            | Cause::Delete
            | Cause::Expiry
            | Cause::Restore
            | Cause::SqlUpgrade
            | Cause::Maintenance
    )
}
