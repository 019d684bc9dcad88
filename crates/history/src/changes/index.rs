//! Finds the subscribers that an entry concerns, without looking at the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use cirrus_engine::tables::{self, UserData};
use cirrus_proto::internal::v1::Proposal;
use cirrus_proto::routing::routing_key;
use cirrus_sql::DatabaseId;

/// Where the changes are that a subscriber may want. Its filter then decides about each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Interest {
    Everything,
    Prefix(Bytes),
    /// A user's keys and databases.
    User(Bytes),
    Database(DatabaseId),
}

type Ids = BTreeSet<u64>;

#[derive(Default)]
pub(super) struct SubscriberIndex {
    everything: BTreeMap<(), Ids>,
    prefixes: BTreeMap<Bytes, Ids>,
    users: BTreeMap<Bytes, Ids>,
    databases: BTreeMap<DatabaseId, Ids>,
}

fn update<K: Ord + Clone>(groups: &mut BTreeMap<K, Ids>, key: &K, change: impl FnOnce(&mut Ids) -> bool) {
    let ids = groups.entry(key.clone()).or_default();
    if change(ids) && ids.is_empty() {
        groups.remove(key);
    }
}

impl SubscriberIndex {
    fn update(&mut self, interest: &Interest, change: impl FnOnce(&mut Ids) -> bool) {
        match interest {
            Interest::Everything => update(&mut self.everything, &(), change),
            Interest::Prefix(prefix) => update(&mut self.prefixes, prefix, change),
            Interest::User(user) => update(&mut self.users, user, change),
            Interest::Database(database) => update(&mut self.databases, database, change),
        }
    }

    pub(super) fn insert(&mut self, interest: &Interest, id: u64) {
        self.update(interest, |ids| ids.insert(id));
    }

    pub(super) fn remove(&mut self, interest: &Interest, id: u64) {
        self.update(interest, |ids| ids.remove(&id));
    }

    /// Returns each subscriber once whose interest the proposal touches.
    pub(super) fn concerned_by<'i>(&'i self, proposal: &Proposal) -> impl Iterator<Item = u64> + use<'i> {
        // A subscriber is in one group only, so its first id names a group.
        let mut groups = BTreeMap::new();
        let mut add = |ids: &'i Ids| _ = groups.insert(ids.first(), ids);
        self.everything.values().for_each(&mut add);
        for effect in &proposal.effects {
            match tables::user_data(effect.table()) {
                Some(UserData::Keys) => {
                    self.prefixes_of(&effect.key, &mut add);
                    self.users.get(routing_key(&effect.key)).into_iter().for_each(&mut add);
                }
                Some(UserData::Databases) => {
                    let Some(id) = cirrus_sql::database_of_entry(&effect.key) else { continue };
                    self.users.get(&id.user).into_iter().chain(self.databases.get(&id)).for_each(&mut add);
                }
                None => {}
            }
        }
        groups.into_values().flatten().copied()
    }

    /// Visits the prefixes of a key. They are among the entries before it. An entry that is no prefix tells how short the next one must be.
    fn prefixes_of<'i>(&'i self, mut key: &[u8], visit: &mut impl FnMut(&'i Ids)) {
        'seeks: loop {
            for (prefix, ids) in self.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).rev() {
                if !key.starts_with(prefix) {
                    key = &key[..key.iter().zip(prefix.iter()).take_while(|(one, other)| one == other).count()];
                    continue 'seeks;
                }
                visit(ids);
                key = &key[..prefix.len().saturating_sub(1)];
            }
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_engine::effect;
    use cirrus_proto::internal::v1::Table;

    use super::*;

    /// Returns all words of up to four of these letters.
    fn words() -> Vec<Bytes> {
        let of_length = |length| {
            (0..3_u32.pow(length))
                .map(move |n| (0..length).map(|at| b"ab}"[(n / 3_u32.pow(at) % 3) as usize]).collect())
        };
        (1..=4).flat_map(of_length).collect()
    }

    fn concerned(index: &SubscriberIndex, table: Table, keys: &[Bytes]) -> Vec<u64> {
        let effects = keys.iter().map(|key| effect::put(table, key.clone(), Bytes::new())).collect();
        let mut ids: Vec<u64> = index.concerned_by(&Proposal { effects, ..Proposal::default() }).collect();
        ids.sort_unstable();
        ids
    }

    #[test]
    fn a_key_concerns_exactly_the_subscribers_of_its_prefixes_once() {
        for step in 1..8 {
            let (mut index, prefixes) = (SubscriberIndex::default(), words());
            (0..).zip(&prefixes).for_each(|(id, prefix)| index.insert(&Interest::Prefix(prefix.clone()), id));
            let left = (0..).zip(&prefixes).filter(|(id, _)| id % step != 0);
            left.for_each(|(id, prefix)| index.remove(&Interest::Prefix(prefix.clone()), id));
            for key in words() {
                let wanted = (0..).zip(&prefixes).filter(|(id, prefix)| id % step == 0 && key.starts_with(prefix));
                let wanted: Vec<u64> = wanted.map(|(id, _)| id).collect();
                assert_eq!(concerned(&index, Table::Data, &[key.clone(), key]), wanted);
            }
            assert_eq!(index.prefixes.len(), prefixes.len().div_ceil(step as usize));
        }
    }

    #[test]
    fn a_user_is_concerned_by_keys_and_databases() {
        let (mut index, database) = (SubscriberIndex::default(), |user, name| DatabaseId::new(0, user, name));
        index.insert(&Interest::User("ada".into()), 1);
        index.insert(&Interest::Database(database("ada", "notes")), 2);
        index.insert(&Interest::Everything, 3);
        let of_database = |user, name| {
            concerned(
                &index,
                Table::Sql,
                &[cirrus_engine::tables::database_keys::entry_key(&database(user, name)).into()],
            )
        };
        assert_eq!(concerned(&index, Table::Data, &["cart{ada}".into()]), [1, 3]);
        assert_eq!(
            [of_database("ada", "notes"), of_database("ada", "mail"), of_database("bob", "notes")],
            [vec![1, 2, 3], vec![1, 3], vec![3]]
        );
    }
}
