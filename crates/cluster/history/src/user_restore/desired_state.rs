//! The data that a user should have after a restore, and how it differs from the present data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_evaluator::databases::database_message;
use cirrus_kv::collections::staged_id;
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_kv::tables::collection_keys::{PageSet, is_collection_entry};
use cirrus_kv::{MemoryView, Value, View, effect, restoring};
use cirrus_proto::internal::v1::StagedCollections;
use cirrus_proto::internal::v1::{
    Effect, RestoredDatabase, RestoredUser, StagedPages, StoredDatabase, Table,
};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::ValueType;
use cirrus_proto::v1::{DatabaseDifference, KeyDifference, Moment, UserDifference};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Code, Quarantine, Suspect};
use cirrus_sql::{DatabaseId, Databases, has_contents_of};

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
    /// The moment at which the user had this data; `None` if it is another user's.
    pub(super) own_moment: Option<Moment>,
    /// Whether the user may have data already.
    pub(super) may_replace: bool,
    /// The data as the original user had it.
    source: MemoryView,
    /// The stored values, by their new keys.
    keys: BTreeMap<Bytes, Bytes>,
    /// By their new names: the databases' original names, and their entries.
    databases: BTreeMap<DatabaseId, (DatabaseId, StoredDatabase)>,
}

fn entries(data: &MemoryView) -> Result<BTreeMap<DatabaseId, StoredDatabase>, Failure> {
    let stored = data
        .table(Table::Objects)
        .iter()
        .map_while(|(key, stored)| Some((cirrus_sql::database_of_entry(key)?, stored)));
    stored
        .map(|(id, stored)| Ok((id, cirrus_sql::decode_entry(stored)?)))
        .collect()
}

/// Replaces a key's routing key.
fn renamed(key: &Bytes, user: &[u8]) -> Bytes {
    let tag = routing_key(key);
    let start = if tag.len() == key.len() {
        0
    } else {
        key.iter()
            .position(|byte| *byte == b'{')
            .map_or(0, |open| open + 1)
    };
    [&key[..start], user, &key[start + tag.len()..]]
        .concat()
        .into()
}

/// Cuts pages into the parts that one command stages. Without pages, returns one empty part.
fn cut_into_parts<Page>(pages: Vec<Page>, size_bytes: impl Fn(&Page) -> usize) -> Vec<Vec<Page>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut part_bytes = 0;
    for page in pages {
        if part_bytes >= PART_BYTES {
            parts.push(std::mem::take(&mut part));
            part_bytes = 0;
        }
        part_bytes += size_bytes(&page) + PAGE_KEY_BYTES;
        part.push(page);
    }
    parts.push(part);
    parts
}

/// Whether a user has a key or a database.
pub(super) fn has_data(data: &MemoryView, now_ms: u64) -> bool {
    data.table(Table::Objects)
        .keys()
        .any(|key| !is_collection_entry(Table::Objects, key))
        || data
            .table(Table::Data)
            .values()
            .any(|stored| !matches!(live_value(Some(stored), now_ms), Ok(None)))
}

impl DesiredState {
    pub(super) fn new(
        user: Bytes,
        source: MemoryView,
        own_moment: Option<Moment>,
        may_replace: bool,
    ) -> Result<DesiredState, Failure> {
        let keys = source
            .table(Table::Data)
            .iter()
            .map(|(key, stored)| (renamed(key, &user), stored.clone()))
            .collect();
        let live = entries(&source)?
            .into_iter()
            .filter(|(_, entry)| cirrus_sql::is_live(entry));
        let databases = live
            .map(|(id, entry)| {
                (
                    DatabaseId {
                        user: user.clone(),
                        ..id.clone()
                    },
                    (id, entry),
                )
            })
            .collect();
        Ok(DesiredState {
            user,
            own_moment,
            may_replace,
            source,
            keys,
            databases,
        })
    }

    pub(super) fn check_may_replace(
        &self,
        present: &MemoryView,
        now_ms: u64,
    ) -> Result<(), Failure> {
        if self.may_replace || !has_data(present, now_ms) {
            return Ok(());
        }
        let text = format!(
            "user {} has data: choose another name, or use --replace",
            self.user.escape_ascii()
        );
        Err(Failure::new(Reason::ChangeRefused, text))
    }

    pub(super) fn sends_all_keys(&self) -> bool {
        self.keys
            .iter()
            .map(|(key, stored)| key.len() + stored.len() + KEY_BYTES)
            .sum::<usize>()
            <= ALL_KEYS_BYTES_MAX
    }

    /// Returns the wanted databases that the user does not have with the same contents.
    pub(super) fn missing_databases(
        &self,
        present: &MemoryView,
    ) -> Result<Vec<DatabaseId>, Failure> {
        let present = entries(present)?;
        let differs = |(id, (_, entry)): &(&DatabaseId, &(DatabaseId, StoredDatabase))| {
            !present
                .get(id)
                .is_some_and(|present| has_contents_of(present, entry))
        };
        Ok(self
            .databases
            .iter()
            .filter(differs)
            .map(|(id, _)| id.clone())
            .collect())
    }

    /// Returns a wanted database's pages, in parts.
    pub(super) fn parts(&self, id: &DatabaseId) -> Result<Vec<StagedPages>, Failure> {
        let (source, entry) = self
            .databases
            .get(id)
            .ok_or_else(|| Failure::internal("the database is not wanted"))?;
        let prefix = cirrus_sql::page_prefix(source, entry.page_set);

        let mut pages = Vec::new();
        for number in 1..=entry.page_count {
            let lost = || {
                Failure::new(
                    Reason::DatabaseDamaged,
                    format!("the history lacks page {number} of database {}", id.dbname),
                )
            };
            let page = self
                .source
                .get(Table::Objects, &cirrus_sql::page_key(&prefix, number))?
                .ok_or_else(lost)?;
            pages.push(page);
        }

        // An empty database needs its one empty part, since only a staged set can be published.
        let mut parts = Vec::new();
        let mut first_page = 1;
        for part in cut_into_parts(pages, Bytes::len) {
            let page_count = part.len() as u32;
            parts.push(StagedPages {
                database: Some(database_message(id)),
                first_page,
                pages: part,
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
        let mut effects = Vec::new();
        for (old_key, stored) in self.source.table(Table::Data) {
            let Some(value) = live_value(Some(stored), 0)?.filter(|value| value.page_set() != 0)
            else {
                continue;
            };
            let key = renamed(old_key, &self.user);
            let now = live_value(present.table(Table::Data).get(&key), 0)?;
            if now.is_some_and(|now| now.has_contents_of(&value))
                || !staged.insert(value.page_set())
            {
                continue;
            }
            let from = PageSet::new(routing_key(old_key), value.page_set());
            let to = PageSet::new(&self.user, staged_id(from.id, token));
            let pages = self
                .source
                .table(Table::Objects)
                .range(from.page_key(1)..from.page_key(u64::MAX));
            let pages =
                pages.filter_map(|(page_key, page)| Some((PageSet::parse(page_key)?.1?, page)));
            for (number, page) in [(0, &key)].into_iter().chain(pages) {
                let page_key = to.page_key(number);
                effects.push(effect::put(Table::Objects, page_key, page.clone()));
            }
        }
        if effects.is_empty() {
            return Ok(Vec::new());
        }

        let size_bytes = |page: &Effect| effect::value_after(page).map_or(0, Bytes::len);
        let parts = cut_into_parts(effects, size_bytes)
            .into_iter()
            .map(|pages| StagedCollections { pages });
        Ok(parts.collect())
    }

    /// Returns the difference for people, and the command that removes it. Fails if the keys do not
    /// fit into one log entry.
    pub(super) fn compare(
        &self,
        present: &MemoryView,
        now_ms: u64,
    ) -> Result<(UserDifference, RestoredUser), Failure> {
        let mut difference = UserDifference {
            user: self.user.clone(),
            ..Default::default()
        };
        let mut restored = RestoredUser::default();
        let present_keys = present.table(Table::Data);
        let sends_all = self.sends_all_keys();
        for key in self.keys.keys().chain(
            present_keys
                .keys()
                .filter(|key| !self.keys.contains_key(*key)),
        ) {
            let now = live_value(present_keys.get(key), now_ms)?;
            let then = live_value(self.keys.get(key), now_ms)?;
            let differs = now
                .as_ref()
                .zip(then.as_ref())
                .map_or(now.is_some() != then.is_some(), |(now, then)| {
                    !now.has_contents_of(then)
                });
            if differs && difference.keys.len() < KEYS_SHOWN {
                let shown = |value: Value| match value.value_type() {
                    ValueType::STRING => value
                        .value
                        .slice(..value.value.len().min(VALUE_BYTES_SHOWN)),
                    collection => format!("({})", collection.name()).into(),
                };
                difference.keys.push(KeyDifference {
                    key: key.clone(),
                    present: now.map(shown),
                    restored: then.map(shown),
                });
            }
            difference.key_count += u64::from(differs);
            restored
                .keys
                .extend((differs || sends_all).then(|| match self.keys.get(key) {
                    Some(stored) => effect::put(Table::Data, key.clone(), stored.clone()),
                    None => effect::delete(Table::Data, key.clone()),
                }));
        }
        let size = |key: &Effect| {
            key.key.len() + effect::value_after(key).map_or(0, Bytes::len) + KEY_BYTES
        };
        let bytes = restored.keys.iter().map(size).sum();
        let limit = restoring::USER_KEY_BYTES_MAX;
        if bytes > limit {
            let field = format!("the difference in the keys of {}", self.user.escape_ascii());
            return Err(Failure::too_large(
                Reason::WriteSetTooLarge,
                &field,
                bytes,
                limit,
            ));
        }
        let missing = self.missing_databases(present)?;
        let present = entries(present)?;
        for id in self.databases.keys().chain(
            present
                .keys()
                .filter(|id| !self.databases.contains_key(*id)),
        ) {
            let database = Some(database_message(id));
            let entry = self.databases.get(id).map(|(_, entry)| entry.clone());
            if entry.is_none() || missing.contains(id) {
                let is_present = present.contains_key(id);
                let is_restored = entry.is_some();
                difference.databases.push(DatabaseDifference {
                    database: database.clone(),
                    is_present,
                    is_restored,
                    ..Default::default()
                });
            }
            restored
                .databases
                .push(RestoredDatabase { database, entry });
        }
        Ok((difference, restored))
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
            let id = cirrus_evaluator::databases::database_id(
                &database.database.clone().unwrap_or_default(),
            );
            let now = database.is_present.then_some((present as &dyn View, &id));
            let then = self
                .databases
                .get(&id)
                .map(|(source, _)| (&self.source as &dyn View, source));
            let compare = || Databases::new(limits)?.compare(now, then);
            match quarantine
                .run(&suspect, compare)
                .and_then(|compared| compared)
            {
                Ok(tables) => database.tables = tables,
                Err(failure) => database.problem = failure.message,
            }
        }
    }
}

#[cfg(test)]
mod tests {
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
    fn a_part_ends_with_the_page_that_fills_it() {
        let cut = |sizes: Vec<usize>| cut_into_parts(sizes, |size_bytes| *size_bytes);
        assert_eq!(
            cut(vec![1, PART_BYTES, 2, 3]),
            [vec![1, PART_BYTES], vec![2, 3]]
        );
        assert_eq!(cut(vec![PART_BYTES]), [vec![PART_BYTES]]);
        assert_eq!(cut(Vec::new()), [Vec::<usize>::new()]);
    }
}
