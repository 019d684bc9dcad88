//! Chooses the chunks of a base, and their blocks, that may have some users' data.
//!
//! The tag index and the keys were copied at different moments. They only disagree about keys that
//! have changed in between, and the log has those keys.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_kv::tables::{self, UserData, next_object_prefix, tag_keys};
use cirrus_proto::internal::v1::{Base, Chunk, Effect, Table};
use cirrus_proto::routing::{key_of_user, routing_key};

/// Must see the chunks of the tag index before it is asked about those of keys.
pub(super) struct ChunkFilter<'b> {
    base: &'b Base,
    users: HashSet<Bytes>,
    /// The users' keys that the tag index has named.
    indexed_keys: BTreeSet<Bytes>,
}

impl<'b> ChunkFilter<'b> {
    pub(super) fn new(base: &'b Base, users: Vec<Bytes>) -> Self {
        ChunkFilter {
            base,
            users: users.into_iter().collect(),
            indexed_keys: BTreeSet::new(),
        }
    }

    pub(super) fn may_need(&self, chunk: &Chunk) -> bool {
        let mut users = self.users.iter();
        match tables::user_data(chunk.table()) {
            Some(UserData::Keys) => {
                !self.base.has_tag_index
                    || self.may_have_indexed_keys(chunk)
                    || users.any(|user| may_have_unindexed_keys(chunk, user))
            }
            Some(UserData::Databases) => users.any(|user| may_have_objects(chunk, user)),
            None => false,
        }
    }

    /// Notes to which keys the users' entries of the tag index point.
    pub(super) fn follow_index(&mut self, pairs: &[Effect]) {
        let keys = pairs
            .iter()
            .filter(|pair| pair.table() == Table::Objects)
            .filter_map(|pair| tag_keys::indexed_key(&pair.key))
            .filter(|key| self.users.contains(routing_key(key)));
        self.indexed_keys.extend(keys.map(Bytes::copy_from_slice));
    }

    fn may_have_indexed_keys(&self, chunk: &Chunk) -> bool {
        let next_key = self.indexed_keys.range(chunk.first_key.clone()..).next();
        next_key.is_some_and(|key| Archive::may_have_key(chunk, key))
    }
}

fn may_have_unindexed_keys(chunk: &Chunk, user: &[u8]) -> bool {
    Archive::may_have_key(chunk, user) || Archive::may_have_prefix(chunk, &key_of_user(user))
}

fn may_have_objects(chunk: &Chunk, user: &[u8]) -> bool {
    let next_prefix = next_object_prefix(user, &chunk.first_key);
    next_prefix.is_some_and(|prefix| Archive::may_have_prefix(chunk, &prefix))
        || Archive::may_have_prefix(chunk, &tag_keys::user_prefix(user))
}

#[cfg(test)]
mod tests {
    use cirrus_kv::effect;
    use cirrus_kv::tables::DatabaseId;
    use cirrus_kv::tables::database_keys::entry_key;

    use super::*;

    /// Returns the pairs of three users, in the order of a base.
    fn pairs() -> Vec<Effect> {
        let mut keys = BTreeSet::new();
        for user in ["ad", "ada", "adam"] {
            for pattern in ["USER", "{USER}.mail", "orders/{USER}"] {
                let key = Bytes::from(pattern.replace("USER", user));
                keys.extend(tag_keys::index_key(&key).map(|entry| (Table::Objects, entry)));
                keys.insert((Table::Data, key));
            }
            for dbfile in [0, 7] {
                let entry = entry_key(&DatabaseId::new(dbfile, user, "notes"));
                keys.insert((Table::Objects, entry.into()));
            }
        }
        keys.into_iter()
            .map(|(table, key)| effect::put(table, key, Bytes::new()))
            .collect()
    }

    /// Returns the pairs that are read for ada, from a base with chunks of this many pairs.
    fn read_pairs(mut base: Base, chunk_pairs: usize) -> Vec<Effect> {
        let pairs = pairs();
        let tables = pairs.chunk_by(|left, right| left.table == right.table);
        let contents: Vec<_> = tables.flat_map(|table| table.chunks(chunk_pairs)).collect();
        for (pairs, id) in contents.iter().zip(0..) {
            base.chunks.push(Chunk {
                id,
                table: pairs[0].table,
                first_key: pairs[0].key.clone(),
                last_key: pairs[pairs.len() - 1].key.clone(),
                bytes: 0,
            });
        }

        let mut filter = ChunkFilter::new(&base, vec!["ada".into()]);
        let mut read = Vec::new();
        for (chunk, pairs) in base.chunks.iter().zip(contents).rev() {
            if filter.may_need(chunk) {
                filter.follow_index(pairs);
                read.extend_from_slice(pairs);
            }
        }
        read
    }

    #[test]
    fn a_user_needs_only_the_chunks_with_its_entries() {
        let base = Base {
            has_tag_index: true,
            ..Base::default()
        };
        let is_adas = |pair: &Effect| {
            tables::owner_of(pair.table(), &pair.key, true).as_deref() == Some(b"ada")
        };
        for chunk_pairs in 1..=5 {
            let read = read_pairs(base.clone(), chunk_pairs);
            // She has six entries, and the chunk between two dbfiles might have a third dbfile.
            assert!(read.len() <= 7 * chunk_pairs, "{read:?}");
            assert_eq!(read.into_iter().filter(is_adas).count(), 5);
        }
    }

    #[test]
    fn all_keys_are_read_from_a_base_without_a_complete_index() {
        let read = read_pairs(Base::default(), 1);
        assert_eq!(
            read.iter()
                .filter(|pair| pair.table() == Table::Data)
                .count(),
            9
        );
    }
}
