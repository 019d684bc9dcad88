//! Describes each table of a shard, once.
//!
//! Splits, encryption, backups, restores, erasures, quotas and the history all go by these
//! descriptions. A table without one does not compile.

pub mod collection_keys;
mod database_id;
pub mod database_keys;
pub mod database_pages;
pub mod stash_keys;
pub mod tag_keys;
pub mod timer_keys;

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Command, Effect, SecurityRecord, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::SlotRange;

use self::collection_keys::{PageSet, is_collection_entry};
pub use self::database_id::DatabaseId;
use crate::schedules::name_of_progress;
use crate::sessions::is_reply_key;
use crate::state::encoding::decode_expiry_key;
use crate::state::per_table::TABLE_COUNT;

/// Everything that the rest of a node must know about a table.
#[derive(Clone, Copy)]
pub struct TableDescription {
    /// To whom its entries belong.
    pub ownership: Ownership,
    /// With whose key its values are encrypted, if the cluster encrypts.
    pub sealing: Sealing,
    /// Which entries go from a backup into a new cluster.
    pub restore: Restore,
}

/// To whom a table's entries belong.
#[derive(Clone, Copy)]
pub enum Ownership {
    /// Users' data. It goes with its slot in a split, counts towards quotas, has a history, is
    /// shown to watchers, and is erased.
    Data(UserData),
    /// An index with the names of users' keys. It goes with them in a split, and is erased. The
    /// function finds the key in an entry.
    Index(fn(&[u8]) -> Option<&[u8]>),
    /// The shard's own records, whose keys name no user. Both halves of a split keep them.
    Shard,
}

/// The kinds of users' data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserData {
    /// Keys with their values.
    Keys,
    /// The entries and pages of databases, and behind them timers, messages, the pages of
    /// collections and the tag index.
    Databases,
}

/// Selects entries by their keys.
pub type KeyFilter = fn(&[u8]) -> bool;

/// With whose key a table's values are encrypted. Keys never are.
#[derive(Clone, Copy)]
pub enum Sealing {
    /// With nobody's, since the values are empty.
    Never,
    /// With the key of each entry's owner.
    ForOwner,
    /// The selected entries, with the key of the user whose command wrote them.
    ForWriter(KeyFilter),
    /// The selected entries, with the cluster's own key.
    ForCluster(KeyFilter),
}

/// Which of a table's entries go from a backup into a new cluster.
#[derive(Clone, Copy)]
pub enum Restore {
    /// None. Backups leave the table out, and the new shards build it again.
    Rebuilt,
    /// Each entry, into the shard that has its slot.
    BySlot,
    /// All entries, merged by [`crate::sessions::merge`], into every shard that has some of the old
    /// shard's slots.
    Merged,
    /// The selected entries, into data shards.
    IntoDataShards(KeyFilter),
    /// The selected entries, into the catalog.
    IntoCatalog(KeyFilter),
}

/// Makes the list of all tables from the arms of a `match`, so that neither can lack one.
macro_rules! tables {
    ($($table:ident => $description:expr,)*) => {
        /// All tables, in the order in which backups copy them.
        pub const ALL: &[Table] = &[$(Table::$table),*];

        /// Returns a table's description; `None` for a table that this version does not know.
        #[inline]
        pub const fn describe(table: Table) -> Option<TableDescription> {
            match table {
                $(Table::$table => Some($description),)*
                Table::Unspecified => None,
            }
        }
    };
}

tables! {
    Data => TableDescription {
        ownership: Ownership::Data(UserData::Keys),
        sealing: Sealing::ForOwner,
        restore: Restore::BySlot,
    },
    Objects => TableDescription {
        ownership: Ownership::Data(UserData::Databases),
        sealing: Sealing::ForOwner,
        restore: Restore::BySlot,
    },
    Expiry => TableDescription {
        ownership: Ownership::Index(expiring_key),
        sealing: Sealing::Never,
        restore: Restore::Rebuilt,
    },
    Sessions => TableDescription {
        ownership: Ownership::Shard,
        sealing: Sealing::ForWriter(is_reply_key),
        restore: Restore::Merged,
    },
    Meta => TableDescription {
        ownership: Ownership::Shard,
        // If a schedule's progress vanished with a user, its ticks would run again.
        sealing: Sealing::ForCluster(is_progress),
        restore: Restore::IntoDataShards(is_restored_in_meta),
    },
    Catalog => TableDescription {
        ownership: Ownership::Shard,
        sealing: Sealing::ForCluster(is_sealed_in_catalog),
        restore: Restore::IntoCatalog(is_restored_in_catalog),
    },
}

const _: () = assert!(
    ALL.len() + 1 == TABLE_COUNT,
    "the maps of a transaction lack a table"
);

fn expiring_key(index_key: &[u8]) -> Option<&[u8]> {
    decode_expiry_key(index_key).ok().map(|(_, key)| key)
}

fn is_progress(key: &[u8]) -> bool {
    name_of_progress(key).is_some()
}

fn is_restored_in_meta(key: &[u8]) -> bool {
    is_progress(key) || crate::backfill_marks::is_end_key(key)
}

/// The prefix of the catalog's entries with backfills.
pub const BACKFILLS_PREFIX: &str = "backfill/";

/// The prefix of the catalog's entries with the failures of backfills. Their messages may quote
/// users' data.
pub const BACKFILL_FAILURES_PREFIX: &str = "backfill-failure/";

/// The prefix of the catalog's entries with the erasures of former clusters. They have the salt
/// that hides the erased users' names.
pub const FORMER_ERASURES_PREFIX: &str = "former-erasures/";

fn is_sealed_in_catalog(key: &[u8]) -> bool {
    SecurityRecord::is_secret(Table::Catalog, key)
        || key.starts_with(BACKFILL_FAILURES_PREFIX.as_bytes())
        || key.starts_with(FORMER_ERASURES_PREFIX.as_bytes())
}

/// Whether a restore copies an entry of the catalog: a definition, a backfill, or something that
/// holds the restored timers back. All other entries describe one cluster.
pub fn is_restored_in_catalog(key: &[u8]) -> bool {
    const PREFIXES: [&str; 3] = [BACKFILLS_PREFIX, FORMER_ERASURES_PREFIX, "timer-"];
    let has_prefix = |prefix: &&str| key.starts_with(prefix.as_bytes());
    is_definition(key) || PREFIXES.iter().any(has_prefix)
}

/// Whether an entry of the catalog belongs to a library, a project, a schedule or a schema.
pub fn is_definition(key: &[u8]) -> bool {
    const PREFIXES: [&str; 7] = [
        "library",
        "project",
        "deleted-library/",
        "schedule/",
        "last-schedule",
        "sql-",
        "sphivedb",
    ];
    PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix.as_bytes()))
}

fn all_where(holds: fn(TableDescription) -> bool) -> impl Iterator<Item = Table> + Clone {
    ALL.iter()
        .copied()
        .filter(move |table| describe(*table).is_some_and(holds))
}

/// Returns the tables with users' data.
pub fn with_user_data() -> impl Iterator<Item = Table> + Clone {
    all_where(|table| matches!(table.ownership, Ownership::Data(_)))
}

/// Returns the tables from which an erasure deletes a user's entries.
pub fn erased() -> impl Iterator<Item = Table> + Clone {
    all_where(|table| !matches!(table.ownership, Ownership::Shard))
}

/// Returns the tables that a backup copies, in order.
pub fn backed_up() -> impl Iterator<Item = Table> + Clone {
    all_where(|table| !matches!(table.restore, Restore::Rebuilt))
}

/// Returns the kind of users' data that a table holds, if it holds any.
pub fn user_data(table: Table) -> Option<UserData> {
    match describe(table)?.ownership {
        Ownership::Data(data) => Some(data),
        Ownership::Index(_) | Ownership::Shard => None,
    }
}

/// Returns the owner of a value, of a database's entry and, if `with_pages` is set, of a page, a
/// timer or a message. A key's owner is its routing key.
pub fn owner_of(table: Table, key: &[u8], with_pages: bool) -> Option<Cow<'_, [u8]>> {
    match user_data(table)? {
        UserData::Keys => Some(Cow::Borrowed(routing_key(key))),
        UserData::Databases if timer_keys::is_timer_entry(table, key) => {
            if !with_pages {
                return None;
            }
            timer_keys::user_of_key(key).map(Cow::Owned)
        }
        UserData::Databases if is_collection_entry(table, key) => {
            if !with_pages {
                return None;
            }
            let (set, _) = PageSet::parse(key)?;
            Some(set.user)
        }
        UserData::Databases => database_keys::user_of_key(key, with_pages),
    }
}

/// Returns the users whose keys or databases these effects change, or anything that is stored like
/// timers, such as Tokyo Tyrant's stash. Pages do not count, since they never change alone.
pub fn written_users<'e>(effects: impl IntoIterator<Item = &'e Effect>) -> BTreeSet<Bytes> {
    let mut users = BTreeSet::<Bytes>::new();
    for effect in effects {
        let table = effect.table();
        let is_like_timer = timer_keys::is_timer_entry(table, &effect.key);
        if let Some(owner) = owner_of(table, &effect.key, is_like_timer)
            && !users.contains(&owner[..])
        {
            users.insert(Bytes::copy_from_slice(&owner));
        }
    }
    users
}

/// Like [`owner_of`], but also for the entries of indexes.
pub fn user_of_entry(table: Table, key: &[u8], with_pages: bool) -> Option<Cow<'_, [u8]>> {
    match describe(table)?.ownership {
        Ownership::Data(_) => owner_of(table, key, with_pages),
        Ownership::Index(indexed_key) => Some(routing_key(indexed_key(key)?).into()),
        Ownership::Shard => None,
    }
}

/// Returns the slot of an entry with users' data; `None` for other entries, and if the key is
/// malformed.
pub fn slot_of(table: Table, key: &[u8]) -> Option<SlotRange> {
    match user_data(table)? {
        UserData::Keys => Some(SlotRange::of_key(key)),
        UserData::Databases if tag_keys::is_tag_entry(table, key) => tag_keys::slot_of_entry(key),
        UserData::Databases if timer_keys::is_timer_entry(table, key) => {
            timer_keys::user_of_key(key).map(|user| SlotRange::of_key(&user))
        }
        UserData::Databases if is_collection_entry(table, key) => {
            PageSet::parse(key).map(|(set, _)| SlotRange::of_key(&set.user))
        }
        UserData::Databases => database_keys::slot_of_key(key),
    }
}

/// Whether an entry goes with a slot outside `slots` in a split. Neither the shard's own records
/// nor entries with malformed keys do.
pub fn is_outside(slots: SlotRange, table: Table, key: &[u8]) -> bool {
    let slot = match describe(table).map(|description| description.ownership) {
        Some(Ownership::Data(_)) => slot_of(table, key),
        Some(Ownership::Index(indexed_key)) => indexed_key(key).map(SlotRange::of_key),
        Some(Ownership::Shard) | None => None,
    };
    slot.is_some_and(|slot| !slots.covers(slot))
}

/// Returns the first prefix of a user's objects that has keys at or after `from`. The indexes in
/// `TABLE_OBJECTS` do not count.
pub fn next_object_prefix(user: &[u8], from: &[u8]) -> Option<Vec<u8>> {
    database_keys::user_prefixes_near(user, from)
        .chain([timer_keys::user_prefix(user)])
        .chain(collection_keys::user_prefixes(user))
        .find(|prefix| &prefix[..] >= from || from.starts_with(prefix))
}

/// Returns the user with whose key a command's effect is sealed, if it is sealed at all. The empty
/// name, which no user has, stands for the cluster.
pub fn sealed_for<'a>(command: &'a Command, effect: &'a Effect) -> Option<Cow<'a, [u8]>> {
    match describe(effect.table())?.sealing {
        Sealing::ForOwner => owner_of(effect.table(), &effect.key, true),
        Sealing::ForWriter(selects) if selects(&effect.key) => {
            let writer = crate::describe(command).scope().user();
            Some(Cow::Borrowed(writer))
        }
        Sealing::ForCluster(selects) if selects(&effect.key) => Some(Cow::Borrowed(&[][..])),
        Sealing::Never | Sealing::ForWriter(_) | Sealing::ForCluster(_) => None,
    }
}

/// Whether a restore may write this key to a shard with these slots; the catalog has none.
/// Everything else belongs to the cluster that is being filled.
pub fn may_load(table: Table, key: &[u8], slots: Option<SlotRange>) -> bool {
    let Some(description) = describe(table) else {
        return false;
    };

    let is_catalog = slots.is_none();
    match description.restore {
        Restore::Rebuilt => false,
        Restore::BySlot if tag_keys::is_tag_entry(table, key) => false,
        Restore::BySlot => match (slots, slot_of(table, key)) {
            (Some(slots), Some(slot)) => slots.covers(slot),
            _ => false,
        },
        Restore::Merged => true,
        Restore::IntoDataShards(selects) => !is_catalog && selects(key),
        Restore::IntoCatalog(selects) => is_catalog && selects(key),
    }
}
