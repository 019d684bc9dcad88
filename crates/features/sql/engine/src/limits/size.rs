//! Limits the size of a database.
//!
//! The limit applies to the pages that are in use when a transaction has ended. Until then, SQLite
//! may use twice the ceiling, since a table that is rebuilt exists twice for a while. The pages
//! that it frees again stay in the file, as zeros that take almost no space: to remove them would
//! take a VACUUM, which renumbers rows.
//!
//! Upgrades, and transactions that only remove data, may go on to a ceiling above the limit. A
//! database that is above the limit may also do anything after which it is no larger.

use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;

use crate::sqlite::errors;
use crate::sqlite::session::Session;
use crate::text::{Token, statements, tokens};

/// The higher ceilings, for databases whose limit was lowered, are this part of the limit apart.
const CEILING_STEP_DIVISOR: usize = 4;

/// The first words of the statements that add no data by themselves.
const REMOVING_OR_NEUTRAL: &[&str] = &[
    "begin",
    "commit",
    "delete",
    "drop",
    "end",
    "pragma",
    "release",
    "rollback",
    "savepoint",
    "select",
];

/// How large a database may be at the end of one transaction or upgrade.
#[derive(Clone, Copy)]
pub(crate) struct SizeLimit {
    allowed_bytes: usize,
    /// The same for a transaction that only removes data.
    ceiling_bytes: usize,
}

/// What the statements of a transaction have asked for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Intent {
    #[default]
    OnlyRemoves,
    MayAdd,
}

impl Intent {
    /// Returns the intent after some more statements.
    pub(crate) fn after(self, sql: &str) -> Intent {
        let adds_nothing = |statement: &str| {
            let word = tokens(statement).find(|token| *token != Token::Symbol(b';'));
            word.is_none_or(|word| word.is_any(REMOVING_OR_NEUTRAL))
        };
        if self == Intent::OnlyRemoves && statements(sql).into_iter().all(adds_nothing) {
            Intent::OnlyRemoves
        } else {
            Intent::MayAdd
        }
    }
}

impl SizeLimit {
    /// Returns the limit for the transaction that is about to begin, and gives it its room.
    pub(crate) fn for_transaction(session: &Session<'_>) -> Result<SizeLimit, Failure> {
        let limits = session.limits();

        // A connection is opened with the room for a database that is within the limit.
        if session.file_bytes() <= limits.database_bytes {
            return Ok(SizeLimit {
                allowed_bytes: limits.database_bytes,
                ceiling_bytes: limits.ceiling_bytes(),
            });
        }

        let usage = PageUsage::read(session)?;
        let ceiling_bytes = ceiling_above(usage.used_bytes(), limits);
        let pages_max = 2 * ceiling_bytes / usage.page_bytes;
        session.internal(&format!("PRAGMA max_page_count = {pages_max}"))?;
        Ok(SizeLimit {
            allowed_bytes: limits.database_bytes.max(usage.used_bytes()),
            ceiling_bytes,
        })
    }

    /// Like [`SizeLimit::for_transaction`], for all steps of an upgrade together.
    pub(crate) fn for_upgrade(session: &Session<'_>) -> Result<SizeLimit, Failure> {
        let limit = SizeLimit::for_transaction(session)?;
        Ok(SizeLimit {
            allowed_bytes: limit.ceiling_bytes,
            ..limit
        })
    }

    /// Checks the database after SQLite has committed, since full-text tables only write their
    /// pages then. `intent` is only called for a database that is too large. After
    /// `DATABASE_TOO_LARGE`, the written pages and the connection must be dropped.
    pub(crate) fn check(
        self,
        session: &Session<'_>,
        intent: impl FnOnce() -> Intent,
    ) -> Result<(), Failure> {
        if session.file_bytes() <= self.allowed_bytes {
            return Ok(());
        }
        let used_bytes = PageUsage::read(session)?.used_bytes();
        if used_bytes <= self.allowed_bytes {
            return Ok(());
        }

        // Even this has a bound, since a trigger can make any DELETE add rows.
        if used_bytes <= self.ceiling_bytes && intent() == Intent::OnlyRemoves {
            return Ok(());
        }
        Err(errors::database_too_large(session.limits()).with("actual", used_bytes))
    }
}

/// Returns the lowest ceiling that a database of this size does not exceed. With a limit of 64 MiB,
/// the ceilings are at 72, 88, 104 MiB and so on. Only a database whose limit was lowered can be
/// above the first one.
///
/// They depend on the limit alone, so a database that grows up to its ceiling gets no higher one.
fn ceiling_above(used_bytes: usize, limits: &SqlLimits) -> usize {
    let step_bytes = (limits.database_bytes / CEILING_STEP_DIVISOR).max(1);
    let excess_bytes = used_bytes.saturating_sub(limits.ceiling_bytes());
    limits.ceiling_bytes() + excess_bytes.next_multiple_of(step_bytes)
}

/// The pages of a database's file.
struct PageUsage {
    page_bytes: usize,
    pages: usize,
    free_pages: usize,
}

impl PageUsage {
    fn read(session: &Session<'_>) -> Result<PageUsage, Failure> {
        Ok(PageUsage {
            page_bytes: read_pragma(session, "page_size")?,
            pages: read_pragma(session, "page_count")?,
            free_pages: read_pragma(session, "freelist_count")?,
        })
    }

    fn used_bytes(&self) -> usize {
        self.pages.saturating_sub(self.free_pages) * self.page_bytes
    }
}

fn read_pragma(session: &Session<'_>, name: &str) -> Result<usize, Failure> {
    match session.first_value::<u32>(&format!("PRAGMA main.{name}"), [])? {
        Some(value) => Ok(value as usize),
        None => Err(Failure::bug(format!("PRAGMA {name} returned no value"))),
    }
}
