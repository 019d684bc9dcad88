//! Finds the subscribers that an entry concerns, without looking at the others.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_kv::tables::{self, UserData};
use cirrus_proto::internal::v1::Proposal;
use cirrus_proto::routing::routing_key;
use cirrus_sql::DatabaseId;
use hashbrown::HashMap;

/// Where the changes are that a subscriber may want. Its filter then decides about each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Interest {
    Everything,
    Prefix(Bytes),
    /// A user's keys and databases.
    User(Bytes),
    Database(DatabaseId),
}

/// Only this much of a prefix is indexed. A key needs a lookup for each length that prefixes have,
/// in a task that all users share.
const INDEXED_BYTES_MAX: usize = 128;

type Ids = BTreeSet<u64>;

#[derive(Default)]
pub(super) struct SubscriberIndex {
    /// Has at most one group. It is a map so that it is updated like the others.
    everything: BTreeMap<(), Ids>,
    /// By their lengths.
    prefixes: BTreeMap<usize, HashMap<Bytes, Ids>>,
    users: BTreeMap<Bytes, Ids>,
    databases: BTreeMap<DatabaseId, Ids>,
}

/// Changes one group of subscribers, and removes it if that has emptied it. `change` returns
/// whether it has changed anything.
fn update_group<K: Ord + Clone>(
    groups: &mut BTreeMap<K, Ids>,
    key: &K,
    change: impl FnOnce(&mut Ids) -> bool,
) {
    let ids = groups.entry(key.clone()).or_default();
    let has_changed = change(ids);
    if has_changed && ids.is_empty() {
        groups.remove(key);
    }
}

impl SubscriberIndex {
    /// Like [`update_group`], for the group of those who have an interest.
    fn update(&mut self, interest: &Interest, change: impl FnOnce(&mut Ids) -> bool) {
        match interest {
            Interest::Everything => update_group(&mut self.everything, &(), change),
            Interest::Prefix(prefix) => {
                let prefix = prefix.slice(..prefix.len().min(INDEXED_BYTES_MAX));
                let of_length = self.prefixes.entry(prefix.len()).or_default();
                let ids = of_length.entry(prefix.clone()).or_default();
                let has_changed = change(ids);
                if has_changed && ids.is_empty() {
                    of_length.remove(&prefix);
                }
                if of_length.is_empty() {
                    self.prefixes.remove(&prefix.len());
                }
            }
            Interest::User(user) => update_group(&mut self.users, user, change),
            Interest::Database(database) => update_group(&mut self.databases, database, change),
        }
    }

    pub(super) fn insert(&mut self, interest: &Interest, id: u64) {
        self.update(interest, |ids| ids.insert(id));
    }

    pub(super) fn remove(&mut self, interest: &Interest, id: u64) {
        self.update(interest, |ids| ids.remove(&id));
    }

    /// Returns each subscriber once whose interest the proposal touches.
    pub(super) fn concerned_by<'i>(
        &'i self,
        proposal: &Proposal,
    ) -> impl Iterator<Item = u64> + use<'i> {
        // Several effects may touch the same group, which must count once. A subscriber is in one
        // group only, so a group's first id names it.
        let mut groups = BTreeMap::new();
        let mut add = |ids: &'i Ids| {
            groups.insert(ids.first(), ids);
        };

        self.everything.values().for_each(&mut add);
        for effect in &proposal.effects {
            match tables::user_data(effect.table()) {
                Some(UserData::Keys) => {
                    self.prefixes_of(&effect.key).for_each(&mut add);
                    if let Some(ids) = self.users.get(routing_key(&effect.key)) {
                        add(ids);
                    }
                }
                Some(UserData::Databases) => {
                    // Pages can be skipped, since each change to them also changes the entry.
                    let Some(database) = cirrus_sql::database_of_entry(&effect.key) else {
                        continue;
                    };
                    if let Some(ids) = self.users.get(&database.user) {
                        add(ids);
                    }
                    if let Some(ids) = self.databases.get(&database) {
                        add(ids);
                    }
                }
                None => {}
            }
        }
        groups.into_values().flatten().copied()
    }

    /// Returns the subscribers of the key's prefixes.
    fn prefixes_of<'i>(&'i self, key: &[u8]) -> impl Iterator<Item = &'i Ids> {
        self.prefixes
            .range(..=key.len())
            .filter_map(|(length, of_length)| of_length.get(&key[..*length]))
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::effect;
    use cirrus_proto::internal::v1::Table;

    use super::*;

    /// Returns all words of up to four of these letters.
    fn words() -> Vec<Bytes> {
        let of_length = |length| {
            (0..3_u32.pow(length)).map(move |n| {
                (0..length)
                    .map(|at| b"ab}"[(n / 3_u32.pow(at) % 3) as usize])
                    .collect()
            })
        };
        (1..=4).flat_map(of_length).collect()
    }

    fn concerned(index: &SubscriberIndex, table: Table, keys: &[Bytes]) -> Vec<u64> {
        let effects = keys
            .iter()
            .map(|key| effect::put(table, key.clone(), Bytes::new()))
            .collect();
        let mut ids: Vec<u64> = index
            .concerned_by(&Proposal {
                effects,
                ..Proposal::default()
            })
            .collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn a_key_concerns_exactly_the_subscribers_of_its_prefixes_once() {
        for step in 1..8 {
            let mut index = SubscriberIndex::default();
            let prefixes = words();
            (0..)
                .zip(&prefixes)
                .for_each(|(id, prefix)| index.insert(&Interest::Prefix(prefix.clone()), id));
            let left = (0..).zip(&prefixes).filter(|(id, _)| id % step != 0);
            left.for_each(|(id, prefix)| index.remove(&Interest::Prefix(prefix.clone()), id));
            for key in words() {
                let wanted = (0..)
                    .zip(&prefixes)
                    .filter(|(id, prefix)| id % step == 0 && key.starts_with(prefix));
                let wanted: Vec<u64> = wanted.map(|(id, _)| id).collect();
                assert_eq!(concerned(&index, Table::Data, &[key.clone(), key]), wanted);
            }
            assert_eq!(
                index.prefixes.values().map(HashMap::len).sum::<usize>(),
                prefixes.len().div_ceil(step as usize)
            );
        }
    }

    #[test]
    fn prefixes_that_nearly_match_a_key_cause_a_bounded_number_of_lookups() {
        let mut index = SubscriberIndex::default();
        let key = Bytes::from("a".repeat(3000));
        (0..3000).for_each(|id| {
            index.insert(
                &Interest::Prefix(format!("{}0", "a".repeat(id)).into()),
                id as u64,
            )
        });
        index.insert(&Interest::Prefix(key.clone()), 3000);
        assert_eq!(index.prefixes.len(), INDEXED_BYTES_MAX);
        assert_eq!(
            concerned(&index, Table::Data, &[key]),
            Vec::from_iter(INDEXED_BYTES_MAX as u64..=3000)
        );
    }

    #[test]
    fn a_user_is_concerned_by_keys_and_databases() {
        let mut index = SubscriberIndex::default();
        let database = |user, name| DatabaseId::new(0, user, name);
        index.insert(&Interest::User("ada".into()), 1);
        index.insert(&Interest::Database(database("ada", "notes")), 2);
        index.insert(&Interest::Everything, 3);
        let of_database = |user, name| {
            concerned(
                &index,
                Table::Objects,
                &[cirrus_kv::tables::database_keys::entry_key(&database(user, name)).into()],
            )
        };
        assert_eq!(
            concerned(&index, Table::Data, &["cart{ada}".into()]),
            [1, 3]
        );
        assert_eq!(
            [
                of_database("ada", "notes"),
                of_database("ada", "mail"),
                of_database("bob", "notes")
            ],
            [vec![1, 2, 3], vec![1, 3], vec![3]]
        );
    }
}
