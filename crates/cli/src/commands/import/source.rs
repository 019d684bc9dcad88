//! The interfaces between an import's source, from which it reads, and its sink, to which it
//! writes.

use cirrus_client::ClientError;

use super::keys::is_refused;
use crate::failure::CommandError;

/// Maximum size of a line, record or file that is read into memory, in bytes. With the default
/// limits, the longest line of an export has 192 MiB: a full database after a rebuild, in Base64.
pub(super) const ENTRY_BYTES_MAX: u64 = 200 * 1024 * 1024;

/// Reads entries.
pub(super) trait Source: Send + 'static {
    /// The content of the entries.
    type Content: Content;
    /// Whether a later import can skip the entries that this one has stored.
    const HAS_FIXED_ORDER: bool = true;

    /// The word to use for an entry in messages, such as "line".
    const UNIT: &'static str;

    /// Returns the next entry, or `None` after the last one. Fails if the rest of the source cannot
    /// be read.
    fn next(&mut self) -> Result<Option<Entry<Self::Content>>, String>;

    /// Returns how much has been read. Only the progress line uses this.
    fn progress(&self) -> Progress;
}

/// How much of a source has been read, in any unit.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) position: u64,
    /// The position at the source's end, if it is known.
    pub(super) total: Option<u64>,
}

/// A line, a record or a file.
pub(super) struct Entry<T> {
    /// The entry's number, counted from 1. Some numbers may be missing, for example those of empty
    /// lines.
    pub(super) number: u64,
    /// The content, or the reason why it cannot be read.
    pub(super) content: Result<T, String>,
}

/// The content of an entry: a key with its value, or a database.
pub(super) trait Content: Send + 'static {
    /// Returns the content's size in memory, in bytes.
    fn bytes(&self) -> usize;

    /// Returns the name to use for the content in messages.
    fn name(&self) -> String;
}

/// Stores entries.
pub(super) trait Sink<T> {
    /// Stores numbered entries. Fails if the cluster cannot store them now. Even then, some of them
    /// may have been stored.
    async fn store(&self, entries: Vec<(u64, T)>) -> Result<Stored, ClientError>;
}

/// The outcome of storing one entry that was not refused.
pub(super) enum Effect {
    Written,
    /// The cluster already had the entry, and it was left unchanged.
    Existing,
    /// The entry was left out because it has expired.
    Expired,
}

/// The outcome of storing entries.
#[derive(Default)]
pub(super) struct Stored {
    /// Number of entries that were written or, in a dry run, that could be written.
    pub(super) stored: u64,
    /// Number of entries that the cluster already had, and that were left unchanged.
    pub(super) existing: u64,
    /// Number of entries that were left out because they have expired.
    pub(super) expired: u64,
    /// The entries that cannot be stored. The cluster would refuse them again.
    pub(super) refused: Vec<Refusal>,
}

impl Stored {
    /// Adds the outcome of other entries.
    pub(super) fn add(&mut self, other: Stored) {
        self.stored += other.stored;
        self.existing += other.existing;
        self.expired += other.expired;
        self.refused.extend(other.refused);
    }

    /// Adds the outcome of an attempt to store one entry. Fails if the error is not the entry's
    /// own fault.
    pub(super) fn record(
        &mut self,
        number: u64,
        content: &impl Content,
        outcome: Result<Effect, ClientError>,
    ) -> Result<(), ClientError> {
        match outcome {
            Ok(Effect::Written) => self.stored += 1,
            Ok(Effect::Existing) => self.existing += 1,
            Ok(Effect::Expired) => self.expired += 1,
            Err(error) if is_refused(&error) => self.refuse(number, content, error),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Adds an entry that cannot be stored.
    pub(super) fn refuse(
        &mut self,
        number: u64,
        content: &impl Content,
        problem: impl Into<CommandError>,
    ) {
        self.refused.push(Refusal {
            number,
            name: Some(content.name()),
            problem: problem.into(),
        });
    }
}

/// An entry that cannot be stored.
pub(super) struct Refusal {
    pub(super) number: u64,
    /// The name to use for the content in messages; `None` if the content could not be read.
    pub(super) name: Option<String>,
    pub(super) problem: CommandError,
}

impl Refusal {
    /// Returns the problem as an error that names the entry.
    pub(super) fn into_error(self, unit: &str) -> CommandError {
        let Refusal {
            number,
            name,
            problem,
        } = self;
        let place = match name {
            Some(name) => format!("{unit} {number}, {name}"),
            None => format!("{unit} {number}"),
        };
        problem
            .map_message(|message| format!("{place}: {message}"))
            .with(unit, number.to_string())
    }
}
