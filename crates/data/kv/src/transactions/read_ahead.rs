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
use cirrus_proto::routing::routing_key;

use super::footprint::lock_name;
use super::{Needs, RemoteData};
use crate::tables::{DatabaseId, database_keys};

/// A run that has missed more keys than this gets on by itself.
const MISSED_MAX: usize = 8;

/// Returns further entries to fetch, each with its user. `users` are those that the request names
/// in other shards, in its order.
pub(super) fn guess<'u>(
    needs: &Needs,
    users: impl Iterator<Item = &'u [u8]>,
    remote: &RemoteData,
) -> Vec<(Table, Bytes, &'u [u8])> {
    if needs.keys().len() > MISSED_MAX {
        return Vec::new();
    }
    let mut seen = BTreeSet::new();
    let users: Vec<&[u8]> = users.filter(|user| seen.insert(*user)).collect();
    let mut guesses = Vec::new();
    for (table, missed) in needs.keys() {
        let alike = users
            .iter()
            .filter_map(|user| Some((*table, for_user(*table, missed, user)?, *user)));
        let (known, unknown): (Vec<_>, Vec<_>) =
            alike.partition(|(table, key, user)| remote.get(*table, key, user).is_some());
        guesses.extend(
            unknown
                .into_iter()
                .filter(|(_, key, _)| key != missed)
                .take(known.len()),
        );
    }
    guesses
}

/// Returns the key, or the database's entry, with another user in place of its own.
fn for_user(table: Table, key: &[u8], user: &[u8]) -> Option<Bytes> {
    let replaced: Bytes = if table == Table::Data {
        let tag = Some(routing_key(key)).filter(|tag| tag.len() < key.len())?;
        let start = key.iter().position(|byte| *byte == b'{')? + 1;
        [&key[..start], user, &key[start + tag.len()..]]
            .concat()
            .into()
    } else {
        let id = database_keys::database_of_entry(key)?;
        database_keys::entry_key(&DatabaseId {
            user: Bytes::copy_from_slice(user),
            ..id
        })
        .into()
    };
    let is_of_user = lock_name(table, &replaced).is_some_and(|name| *name == *user);
    is_of_user.then_some(replaced)
}
