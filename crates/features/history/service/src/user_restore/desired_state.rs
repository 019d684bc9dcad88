//! The data that a user should have after a restore, and how it differs from the present data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_kv::collections::{OWNER_PAGE, staged_id};
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_kv::tables::collection_keys::{PageSet, is_collection_entry};
use cirrus_kv::tables::database_pages::PageKeys;
use cirrus_kv::tables::tag_keys;
use cirrus_kv::tables::timer_keys::is_timer_entry;
use cirrus_kv::{MemoryView, Value, View, effect, restoring};
use cirrus_proto::internal::v1::{
    Effect, RestoredDatabase, RestoredUser, StagedCollections, StagedPages, StoredDatabase, Table,
};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::parts::cut_into_parts;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{DatabaseDifference, KeyDifference, UserDifference};
use cirrus_proto::{Failure, Principal, Reason, refused};
use cirrus_quarantine::{Code, Quarantine, Suspect};
use cirrus_redis_commands::CollectionReader;
use cirrus_sql::{DatabaseId, Databases, has_contents_of};
use cirrus_sql_evaluator::{database_id, database_message};

use super::desired_timers::{DesiredTimers, count_timers};
use crate::past::excerpt::live_value;

const KEYS_SHOWN: usize = 100;
const VALUE_BYTES_SHOWN: usize = 256;
/// Each key and page counts as this much more than its contents.
const KEY_BYTES: usize = 64;
const PAGE_KEY_BYTES: usize = 700;
/// Up to this size, all of a user's keys are sent, whether they differ or not. Clients may then
/// keep changing them.
const ALL_KEYS_BYTES_MAX: usize = 1 << 20;

pub(super) struct DesiredState {
    /// The user who gets the data.
    pub(super) user: Bytes,
    /// Whether the user may have data already.
    pub(super) may_replace: bool,
    /// The data as the original user had it.
    source: MemoryView,
    /// The stored values, by their new keys.
    keys: BTreeMap<Bytes, Bytes>,
    /// By their new names.
    databases: BTreeMap<DatabaseId, DesiredDatabase>,
    /// If set, the user's keys and other databases stay as they are.
    only_database: Option<DatabaseId>,
    /// `None` if they stay as they are.
    timers: Option<DesiredTimers>,
}

struct DesiredDatabase {
    /// Its name in the source.
    source_id: DatabaseId,
    entry: StoredDatabase,
}

/// How a user's present data differs from the desired data.
pub(super) struct Comparison {
    /// For people.
    pub(super) difference: UserDifference,
    /// The command that removes the difference.
    pub(super) restored: RestoredUser,
    /// The size of the entries of indexes that the leader writes with it.
    pub(super) index_bytes: usize,
    /// The size of the keys and timers that an undo of the command would have to send.
    pub(super) undo_bytes: usize,
}

/// Returns the entries of a user's databases.
fn database_entries(data: &MemoryView) -> Result<BTreeMap<DatabaseId, StoredDatabase>, Failure> {
    let mut entries = BTreeMap::new();
    for (key, stored) in data.table(Table::Objects) {
        // The entries come first in the table.
        let Some(id) = cirrus_sql::database_of_entry(key) else {
            break;
        };
        entries.insert(id, cirrus_sql::decode_entry(stored)?);
    }
    Ok(entries)
}

/// Replaces a key's routing key, which is its hash tag, or else the whole key.
fn renamed(key: &Bytes, user: &[u8]) -> Bytes {
    let tag = routing_key(key);
    let has_hash_tag = tag.len() < key.len();
    let tag_start = match key.iter().position(|byte| *byte == b'{') {
        Some(brace) if has_hash_tag => brace + 1,
        _ => 0,
    };

    let before_tag = &key[..tag_start];
    let after_tag = &key[tag_start + tag.len()..];
    [before_tag, user, after_tag].concat().into()
}

/// Decodes a stored value, even if it has expired.
fn decoded_value(stored: Option<&Bytes>) -> Result<Option<Value>, Failure> {
    // At time 0, nothing has expired yet.
    live_value(stored, 0)
}

/// Opens a value's collection, if it has one. Its pages are stored under `user` in `data`.
fn open_collection<'a>(
    value: Option<&'a Value>,
    user: &'a [u8],
    data: &'a MemoryView,
) -> Option<CollectionReader<'a>> {
    let objects = data.table(Table::Objects);
    CollectionReader::open(value?, user, move |key: &[u8]| objects.get(key).cloned())
}

/// Returns what people are shown of a value: a string's beginning, or how its `collection` differs
/// from the `other` one.
fn shown_value(
    value: &Value,
    collection: Option<&CollectionReader<'_>>,
    other: Option<&CollectionReader<'_>>,
) -> Bytes {
    let shown = match collection {
        Some(collection) => Bytes::from(format!("({})", collection.describe(other))),
        None => value.value.clone(),
    };
    shown.slice(..shown.len().min(VALUE_BYTES_SHOWN))
}

/// Returns how much a key counts towards the limit, with its stored value or as a deletion.
pub(super) fn pair_bytes(key: &[u8], stored: Option<&Bytes>) -> usize {
    key.len() + stored.map_or(0, Bytes::len) + KEY_BYTES
}

/// Returns how much a write counts towards the limit.
fn write_bytes(write: &Effect) -> usize {
    pair_bytes(&write.key, effect::value_after(write))
}

/// Returns the size of a value's entry in the expiry index, which is its time and its key.
fn expiry_index_bytes(key: &[u8], value: Option<&Value>) -> usize {
    match value {
        Some(value) if value.expires_at_ms != 0 => size_of::<u64>() + key.len(),
        _ => 0,
    }
}

/// Whether a user has a key or a database.
pub(super) fn has_data(data: &MemoryView, now_ms: u64) -> bool {
    let mut object_keys = data.table(Table::Objects).keys();
    let has_database = object_keys.any(|key| {
        !is_collection_entry(Table::Objects, key) && !is_timer_entry(Table::Objects, key)
    });

    // A value that cannot be decoded counts as data.
    let has_expired = |stored: &Bytes| matches!(live_value(Some(stored), now_ms), Ok(None));
    has_database || !data.table(Table::Data).values().all(has_expired)
}

impl DesiredState {
    pub(super) fn new(
        user: Bytes,
        source: MemoryView,
        timers: Option<DesiredTimers>,
        may_replace: bool,
    ) -> Result<DesiredState, Failure> {
        let keys = source
            .table(Table::Data)
            .iter()
            .map(|(key, stored)| (renamed(key, &user), stored.clone()))
            .collect();

        let mut databases = BTreeMap::new();
        for (source_id, entry) in database_entries(&source)? {
            if cirrus_sql::is_live(&entry) {
                let id = DatabaseId {
                    user: user.clone(),
                    ..source_id.clone()
                };
                databases.insert(id, DesiredDatabase { source_id, entry });
            }
        }

        Ok(DesiredState {
            user,
            may_replace,
            source,
            keys,
            databases,
            only_database: None,
            timers,
        })
    }

    /// Leaves all of the user's data as it is, apart from one database.
    pub(super) fn restrict_to(&mut self, id: DatabaseId) {
        self.keys.clear();
        self.databases.retain(|other, _| *other == id);
        self.only_database = Some(id);
        self.timers = None;
    }

    pub(super) fn check_may_replace(
        &self,
        present: &MemoryView,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let is_empty = || !has_data(present, now_ms) && count_timers(present, &self.user) == 0;
        if self.may_replace || is_empty() {
            return Ok(());
        }
        let text = format!(
            "user {} has data already: choose another name, or overwrite the data with --replace",
            self.user.escape_ascii()
        );
        Err(refused(text))
    }

    /// Whether the keys are so few that all of them are sent, and not only those that differ.
    pub(super) fn sends_all_keys(&self) -> bool {
        let bytes: usize = self
            .keys
            .iter()
            .map(|(key, stored)| key.len() + stored.len() + KEY_BYTES)
            .sum();
        bytes <= ALL_KEYS_BYTES_MAX
    }

    /// Returns the wanted databases that the user does not have with the same contents.
    pub(super) fn missing_databases(
        &self,
        present: &MemoryView,
    ) -> Result<Vec<DatabaseId>, Failure> {
        let present_entries = database_entries(present)?;
        let mut missing = Vec::new();
        for (id, desired) in &self.databases {
            let is_present = present_entries
                .get(id)
                .is_some_and(|entry| has_contents_of(entry, &desired.entry));
            if !is_present {
                missing.push(id.clone());
            }
        }
        Ok(missing)
    }

    /// Returns a wanted database's pages, in parts.
    pub(super) fn parts(&self, id: &DatabaseId) -> Result<Vec<StagedPages>, Failure> {
        let DesiredDatabase { source_id, entry } = self.databases.get(id).ok_or_else(|| {
            Failure::bug("the restore tried to load a database that it had not selected")
        })?;
        let keys = PageKeys::new(source_id, entry);

        let mut pages = Vec::new();
        for number in 1..=entry.page_count {
            let lost = || {
                Failure::new(
                    Reason::DatabaseDamaged,
                    format!(
                        "the backup of database {} is damaged: page {number} is missing; run \
                         `cirrus backup verify`, and choose another time",
                        id.dbname
                    ),
                )
            };
            let page = self
                .source
                .get(Table::Objects, &keys.key(number))?
                .ok_or_else(lost)?;
            pages.push(page);
        }

        // An empty database needs its one empty part, since only a staged set can be published.
        let mut parts = Vec::new();
        let mut first_page = 1;
        for part in cut_into_parts(pages, PART_BYTES, |page| PAGE_KEY_BYTES + page.len()) {
            let page_count = part.len() as u32;
            parts.push(StagedPages {
                database: Some(database_message(id)),
                first_page,
                pages: part,
                numbers: Vec::new(),
            });
            first_page += page_count;
        }
        Ok(parts)
    }

    /// Returns the pages of the wanted collections that the user does not have with the same
    /// contents, in parts. Leaves out the sets in `staged`, and adds the others.
    pub(super) fn collection_parts(
        &self,
        present: &MemoryView,
        token: u64,
        staged: &mut BTreeSet<u64>,
    ) -> Result<Vec<StagedCollections>, Failure> {
        if self.only_database.is_some() {
            return Ok(Vec::new());
        }

        let mut effects = Vec::new();
        for (source_key, stored) in self.source.table(Table::Data) {
            let Some(desired) = decoded_value(Some(stored))? else {
                continue;
            };
            let page_set = desired.page_set();
            let has_pages = page_set != 0;
            if !has_pages {
                continue;
            }

            let key = renamed(source_key, &self.user);
            let present_value = decoded_value(present.table(Table::Data).get(&key))?;
            let is_present = present_value.is_some_and(|value| value.has_contents_of(&desired));
            if is_present || staged.contains(&page_set) {
                continue;
            }

            staged.insert(page_set);
            let from = PageSet::new(routing_key(source_key), page_set);
            let to = PageSet::new(&self.user, staged_id(page_set, token));
            effects.push(effect::put(Table::Objects, to.page_key(OWNER_PAGE), key));
            self.copy_pages(&from, &to, &mut effects);
        }
        if effects.is_empty() {
            return Ok(Vec::new());
        }

        let size_bytes =
            |page: &Effect| PAGE_KEY_BYTES + effect::value_after(page).map_or(0, Bytes::len);
        let parts = cut_into_parts(effects, PART_BYTES, size_bytes)
            .into_iter()
            .map(|pages| StagedCollections { pages });
        Ok(parts.collect())
    }

    /// Adds the effects that copy a set's pages from the source, apart from its owner page.
    fn copy_pages(&self, from: &PageSet<'_>, to: &PageSet<'_>, effects: &mut Vec<Effect>) {
        let page_keys = from.page_key(OWNER_PAGE + 1)..from.page_key(u64::MAX);
        for (page_key, page) in self.source.table(Table::Objects).range(page_keys) {
            if let Some((_, Some(number))) = PageSet::parse(page_key) {
                let copy = effect::put(Table::Objects, to.page_key(number), page.clone());
                effects.push(copy);
            }
        }
    }

    /// Compares the present data with the desired data. Fails if the keys and timers to send do not
    /// fit into one log entry.
    pub(super) fn compare(&self, present: &MemoryView, now_ms: u64) -> Result<Comparison, Failure> {
        let mut comparison = Comparison {
            difference: UserDifference {
                user: self.user.clone(),
                ..Default::default()
            },
            restored: RestoredUser::default(),
            index_bytes: 0,
            undo_bytes: 0,
        };
        if self.only_database.is_none() {
            self.compare_keys(present, now_ms, &mut comparison)?;
        }
        if let Some(timers) = &self.timers {
            timers.compare(present, now_ms, &mut comparison)?;
        }
        self.check_fits(&comparison)?;
        self.compare_databases(present, &mut comparison)?;

        let undo_bytes = comparison.undo_bytes;
        comparison.difference.is_too_large_to_undo = undo_bytes > restoring::USER_KEY_BYTES_MAX
            || undo_bytes + comparison.index_bytes > restoring::USER_WRITE_SET_BYTES_MAX;
        Ok(comparison)
    }

    fn compare_keys(
        &self,
        present: &MemoryView,
        now_ms: u64,
        comparison: &mut Comparison,
    ) -> Result<(), Failure> {
        let Comparison {
            difference,
            restored,
            index_bytes,
            undo_bytes,
        } = comparison;
        let sends_all = self.sends_all_keys();
        let present_keys = present.table(Table::Data);
        let only_present = present_keys
            .keys()
            .filter(|key| !self.keys.contains_key(*key));

        for key in self.keys.keys().chain(only_present) {
            let present_value = live_value(present_keys.get(key), now_ms)?;
            let desired_value = live_value(self.keys.get(key), now_ms)?;
            let differs = match (&present_value, &desired_value) {
                (Some(present), Some(desired)) => !present.has_contents_of(desired),
                (Some(_), None) | (None, Some(_)) => true,
                (None, None) => false,
            };

            if differs {
                *index_bytes += expiry_index_bytes(key, present_value.as_ref());
                *index_bytes += expiry_index_bytes(key, desired_value.as_ref());
                *index_bytes += tag_keys::index_key(key).map_or(0, |entry| entry.len());
                *undo_bytes += pair_bytes(key, present_keys.get(key));
                difference.key_count += 1;
                if difference.keys.len() < KEYS_SHOWN {
                    difference.keys.push(self.key_difference(
                        key,
                        present,
                        present_value.as_ref(),
                        desired_value.as_ref(),
                    ));
                }
            }
            if differs || sends_all {
                restored.keys.push(match self.keys.get(key) {
                    Some(stored) => effect::put(Table::Data, key.clone(), stored.clone()),
                    None => effect::delete(Table::Data, key.clone()),
                });
            }
        }
        Ok(())
    }

    /// Describes a key that differs. Only a dry run has the pages of the `present` collections.
    fn key_difference(
        &self,
        key: &Bytes,
        present: &MemoryView,
        present_value: Option<&Value>,
        desired_value: Option<&Value>,
    ) -> KeyDifference {
        // The source has one user's keys, whose name may differ from that of the target.
        let source_key = self.source.table(Table::Data).keys().next().unwrap_or(key);
        let present_reader = open_collection(present_value, routing_key(key), present);
        let desired_reader = open_collection(desired_value, routing_key(source_key), &self.source);

        let before = present_reader.as_ref();
        let after = desired_reader.as_ref();
        KeyDifference {
            key: key.clone(),
            present: present_value.map(|value| shown_value(value, before, after)),
            restored: desired_value.map(|value| shown_value(value, after, before)),
        }
    }

    /// Fails with WRITE_SET_TOO_LARGE unless the keys and timers fit into one log entry, both by
    /// themselves and with their indexes.
    fn check_fits(&self, comparison: &Comparison) -> Result<(), Failure> {
        let restored = &comparison.restored;
        let of_timers = restored.timers.iter().flat_map(|timers| &timers.entries);
        let bytes: usize = restored.keys.iter().chain(of_timers).map(write_bytes).sum();
        self.check_size("keys and timers", bytes, restoring::USER_KEY_BYTES_MAX)?;

        self.check_size(
            "keys, timers and indexes",
            bytes + comparison.index_bytes,
            restoring::USER_WRITE_SET_BYTES_MAX,
        )
    }

    fn check_size(&self, parts: &str, bytes: usize, bytes_max: usize) -> Result<(), Failure> {
        let field = format!(
            "the data to restore ({parts}) for user {}",
            self.user.escape_ascii()
        );
        Failure::check_size(Reason::WriteSetTooLarge, &field, bytes, bytes_max)
    }

    /// Adds the databases that differ to the difference, and all databases to the command.
    fn compare_databases(
        &self,
        present: &MemoryView,
        comparison: &mut Comparison,
    ) -> Result<(), Failure> {
        let missing = self.missing_databases(present)?;
        let present_entries = database_entries(present)?;
        let only_present = present_entries
            .keys()
            .filter(|id| !self.databases.contains_key(*id))
            .filter(|id| self.only_database.as_ref().is_none_or(|only| only == *id));

        for id in self.databases.keys().chain(only_present) {
            let database = Some(database_message(id));
            // Without an entry, the database is removed.
            let entry = self.databases.get(id).map(|desired| desired.entry.clone());
            if entry.is_none() || missing.contains(id) {
                comparison.difference.databases.push(DatabaseDifference {
                    database: database.clone(),
                    is_present: present_entries.contains_key(id),
                    is_restored: entry.is_some(),
                    ..Default::default()
                });
            }
            let restored = RestoredDatabase { database, entry };
            comparison.restored.databases.push(restored);
        }
        Ok(())
    }

    /// Adds the tables whose rows differ. `present` must have its pages. This runs SQL, so it
    /// blocks.
    pub(super) fn compare_rows(
        &self,
        present: &MemoryView,
        difference: &mut UserDifference,
        limits: SqlLimits,
        quarantine: &Quarantine,
    ) {
        let suspect = Suspect {
            code: Code::Sql(&[]),
            principal: Principal::Cluster,
            user: &self.user,
        };
        for database in &mut difference.databases {
            let id = database_id(&database.database.clone().unwrap_or_default());
            let present_side = database.is_present.then_some((present as &dyn View, &id));
            let desired_side = self
                .databases
                .get(&id)
                .map(|desired| (&self.source as &dyn View, &desired.source_id));

            let compare = || Databases::new(limits)?.compare(present_side, desired_side);
            // The outer error comes from the quarantine, the inner one from the comparison.
            match quarantine.run(&suspect, compare) {
                Ok(Ok(tables)) => database.tables = tables,
                Ok(Err(failure)) | Err(failure) => database.problem = failure.message,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::MemoryShard;

    use super::*;

    #[test]
    fn a_new_name_replaces_exactly_the_routing_key() {
        for (key, expected) in [
            ("ada", "bo"),
            ("{ada}.mail", "{bo}.mail"),
            ("ada:{ada}{ada}", "ada:{bo}{ada}"),
        ] {
            assert_eq!(renamed(&key.into(), b"bo"), expected);
        }
    }

    #[test]
    fn keys_that_only_fit_without_the_expiry_index_are_found_too_large() {
        let expiring_at = |expires_at_ms: u64| {
            let mut shard = MemoryShard::default();
            shard
                .try_run(|transaction| {
                    transaction.put("ada".into(), Bytes::new(), expires_at_ms, 0)
                })
                .unwrap();
            let stored = shard.view.table(Table::Data)[b"ada".as_slice()].clone();

            let mut data = MemoryView::new();
            for number in 0..3500 {
                let key = format!("{{ada}}{number:04000}");
                data.apply(&[effect::put(Table::Data, key.into(), stored.clone())]);
            }
            data
        };
        let desired = DesiredState::new("ada".into(), expiring_at(1000), None, true).unwrap();

        assert!(desired.compare(&MemoryView::new(), 0).is_ok());
        let refusal = desired.compare(&expiring_at(2000), 0).err().unwrap();
        assert_eq!(refusal.reason, Reason::WriteSetTooLarge);
    }
}
