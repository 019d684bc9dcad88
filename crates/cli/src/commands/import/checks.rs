//! The sink of a dry run, which checks entries against the default limits instead of writing them.

use cirrus_client::{ClientError, Failure, Reason};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_sql::Import;

use super::databases::DatabaseFile;
use super::keys::Pair;
use super::source::{Content, Sink, Stored};

/// Checks entries, and stores nothing.
pub(super) struct Checks;

impl Sink<Pair> for Checks {
    async fn store(&self, entries: Vec<(u64, Pair)>) -> Result<Stored, ClientError> {
        Ok(checked(entries, |pair| {
            let Limits {
                key_bytes,
                value_bytes,
                ..
            } = Limits::DEFAULT;
            match (pair.key.len(), pair.value.len()) {
                (0, _) => Err(Failure::new(Reason::KeyEmpty, "key is empty")),
                (actual, _) if actual > key_bytes => Err(Failure::too_large(
                    Reason::KeyTooLarge,
                    "key",
                    actual,
                    key_bytes,
                )),
                (_, actual) if actual > value_bytes => Err(Failure::too_large(
                    Reason::ValueTooLarge,
                    "value",
                    actual,
                    value_bytes,
                )),
                _ => Ok(()),
            }
        }))
    }
}

impl Sink<DatabaseFile> for Checks {
    async fn store(&self, entries: Vec<(u64, DatabaseFile)>) -> Result<Stored, ClientError> {
        Ok(checked(entries, |database| match &database.file[..] {
            [] => Ok(()),
            file => Import::prepare(file, &SqlLimits::DEFAULT).map(drop),
        }))
    }
}

pub(super) fn checked<T: Content>(
    entries: Vec<(u64, T)>,
    check: impl Fn(&T) -> Result<(), Failure>,
) -> Stored {
    let mut stored = Stored::default();
    for (number, content) in entries {
        match check(&content) {
            Ok(()) => stored.stored += 1,
            Err(failure) => stored.refuse(number, &content, ClientError::from(failure)),
        }
    }
    stored
}
