//! The sink of a dry run, which checks entries against the default limits instead of writing them.

use cirrus_client::{ClientError, Failure, Reason};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_sql::Import;

use super::databases::DatabaseFile;
use super::everything::Item;
use super::keys::Pair;
use super::source::{Content, Sink, Stored};

/// Checks entries, and stores nothing.
pub(super) struct Checks;

impl Sink<Pair> for Checks {
    async fn store(&self, entries: Vec<(u64, Pair)>) -> Result<Stored, ClientError> {
        Ok(check_each(entries, check_pair))
    }
}

impl Sink<DatabaseFile> for Checks {
    async fn store(&self, entries: Vec<(u64, DatabaseFile)>) -> Result<Stored, ClientError> {
        Ok(check_each(entries, check_database))
    }
}

impl Sink<Item> for Checks {
    async fn store(&self, entries: Vec<(u64, Item)>) -> Result<Stored, ClientError> {
        Ok(check_each(entries, check_item))
    }
}

fn check_item(item: &Item) -> Result<(), Failure> {
    match item {
        Item::Key(pair) => check_pair(pair),
        Item::Collection(collection) => collection.check(),
        Item::Database(database) => check_database(database),
        // Parsing has checked their fields. Only a cluster could check more, since definitions
        // depend on each other.
        Item::Timer(_) | Item::Definition(_) => Ok(()),
    }
}

fn check_pair(pair: &Pair) -> Result<(), Failure> {
    if pair.key.is_empty() {
        return Err(Failure::new(Reason::KeyEmpty, "key is empty"));
    }
    check_key_size(pair.key.len())?;
    check_value_size("value", pair.value.len())
}

pub(super) fn check_key_size(bytes: usize) -> Result<(), Failure> {
    let limit = Limits::DEFAULT.key_bytes;
    Failure::check_size(Reason::KeyTooLarge, "key", bytes, limit)
}

/// Checks the size of a value or of a collection's element. The failure calls it `name`.
pub(super) fn check_value_size(name: &str, bytes: usize) -> Result<(), Failure> {
    let limit = Limits::DEFAULT.value_bytes;
    Failure::check_size(Reason::ValueTooLarge, name, bytes, limit)
}

fn check_database(database: &DatabaseFile) -> Result<(), Failure> {
    // SQLite treats an empty file as an empty database.
    if database.file.is_empty() {
        return Ok(());
    }
    Import::prepare(&database.file[..], &SqlLimits::DEFAULT)?;
    Ok(())
}

/// Counts the entries that pass a check as stored, and refuses the others.
fn check_each<T: Content>(
    entries: Vec<(u64, T)>,
    check: impl Fn(&T) -> Result<(), Failure>,
) -> Stored {
    let mut stored = Stored::default();
    for (number, content) in entries {
        match check(&content) {
            Ok(()) => stored.stored += 1,
            Err(failure) => stored.refuse(number, &content, failure),
        }
    }
    stored
}
