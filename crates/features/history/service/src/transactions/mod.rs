//! What the readers of the history must know about transactions across shards.
//!
//! | file | holds |
//! | --- | --- |
//! | `ledger` | a shard's locks and commit records, as its log shows them |
//! | `unlocks` | the wait for the parts of acknowledged transactions that are still on their way |
//! | `torn` | the search for the transactions of which a recovery has lost a part |

#[cfg(test)]
pub(crate) mod examples;
pub(crate) mod ledger;
pub(crate) mod torn;
pub(crate) mod unlocks;

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::{id_of_record, is_timer_entry};
use cirrus_kv::tables::{owner_of, written_users};
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{CommandRecord, Effect, StoredCommit};
use cirrus_proto::v1::Cause;

use self::ledger::commit_stored_by;

/// Whether a command changes what clients see of its users. Sweeps only remove what nobody sees any
/// more, or move a database's pages, and do not wait for locks.
pub(crate) fn is_visible(record: &CommandRecord) -> bool {
    !matches!(record.cause(), Cause::Expiry | Cause::Maintenance)
}

/// Returns the user whose key, database, timer or message an effect changes. Pages and indexes do
/// not count, since they only change together with one of these.
pub(crate) fn user_of(effect: &Effect) -> Option<Cow<'_, [u8]>> {
    let table = effect.table();
    let is_record = is_timer_entry(table, &effect.key) && id_of_record(&effect.key).is_some();
    owner_of(table, &effect.key, is_record)
}

/// Returns the [users](user_of) of these effects.
pub(crate) fn users_of(effects: &[Effect]) -> BTreeSet<Bytes> {
    let users = effects.iter().filter_map(user_of);
    users.map(|user| Bytes::copy_from_slice(&user)).collect()
}

/// Returns the commit record that a command stores, if it is the commit of a transaction.
pub(crate) fn commit_of(command: &LoggedCommand<'_>) -> Result<Option<StoredCommit>, Failure> {
    for effect in command.effects {
        if let Some(commit) = commit_stored_by(effect)? {
            return Ok(Some(commit));
        }
    }
    Ok(None)
}

/// Returns the users to whom a command's transaction has written in other shards than its home, and
/// perhaps those in its home. Only a [commit](commit_of) knows them, and an unlock unless they are
/// too many.
pub(crate) fn promised_users(
    record: &CommandRecord,
    commit: Option<&StoredCommit>,
) -> Option<BTreeSet<Bytes>> {
    let listed = &record.written_users;
    if listed.is_empty() {
        return commit.map(|commit| written_users(&commit.writes));
    }

    // The copies keep no large buffer alive.
    let copies = listed.iter().map(|user| Bytes::copy_from_slice(user));
    Some(copies.collect())
}
