//! Guesses what a loop over a call's users will read.
//!
//! A loop such as `kv.put(key, kv.get(key) - 10)` raises an error at the first key that reads as
//! missing, so each run finds only one more. If the same key was needed for other users of the
//! call, it is therefore fetched for as many further ones. The runs then grow with the logarithm of
//! the number of users, and at most half of what is fetched is wasted. These users are locked in
//! any case.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;

use super::footprint::{find_hash_tag, lock_name};
use super::needs::MissedKey;
use super::{Needs, RemoteData};
use crate::tables::database_keys;

/// Nothing is guessed for a run that has missed more keys than this, since it already finds many
/// keys at a time.
const MISSED_MAX: usize = 8;

/// An entry that the next run is likely to read.
pub(super) struct Guess<'u> {
    pub(super) table: Table,
    pub(super) key: Bytes,
    pub(super) user: &'u [u8],
}

/// Returns further entries to fetch. `users` are those that the request names in other shards, in
/// its order.
pub(super) fn guess<'u>(
    needs: &Needs,
    users: impl Iterator<Item = &'u [u8]>,
    remote: &RemoteData,
) -> Vec<Guess<'u>> {
    if needs.keys().len() > MISSED_MAX {
        return Vec::new();
    }

    let mut seen = BTreeSet::new();
    let distinct_users: Vec<&[u8]> = users.filter(|user| seen.insert(*user)).collect();

    let mut guesses = Vec::new();
    for missed in needs.keys() {
        guesses.extend(guess_from(missed, &distinct_users, remote));
    }
    guesses
}

/// Returns the missed key with other users in place of its own. There are as many guesses as there
/// are users for whom that key was fetched already, so that each run doubles their number.
fn guess_from<'u>(missed: &MissedKey, users: &[&'u [u8]], remote: &RemoteData) -> Vec<Guess<'u>> {
    let table = missed.table;
    let mut known_count = 0;
    let mut guesses = Vec::new();
    for &user in users {
        let Some(key) = with_user(missed, user) else {
            continue;
        };
        if remote.get(table, &key, user).is_known() {
            known_count += 1;
        } else if key != missed.key {
            guesses.push(Guess { table, key, user });
        }
    }

    guesses.truncate(known_count);
    guesses
}

/// Returns the key, or the database's entry, with another user in place of its own.
pub(super) fn with_user(missed: &MissedKey, user: &[u8]) -> Option<Bytes> {
    let replaced = if missed.table == Table::Data {
        let tag = find_hash_tag(&missed.key)?;
        Bytes::from([&missed.key[..tag.start], user, &missed.key[tag.end..]].concat())
    } else {
        let mut id = database_keys::database_of_entry(&missed.key)?;
        id.user = Bytes::copy_from_slice(user);
        Bytes::from(database_keys::entry_key(&id))
    };

    // A name with a closing brace ends the hash tag early, so the key would be somebody else's.
    let name = lock_name(missed.table, &replaced)?;
    if *name != *user {
        return None;
    }
    Some(replaced)
}
