//! Limits the size of a database.
//!
//! The limit applies to the pages that are in use when a transaction has ended. Until then, SQLite
//! may use twice as many, since a table that is rebuilt exists twice for a while. The pages that it
//! frees again stay in the file, as zeros that take almost no space: to remove them would take a
//! VACUUM, which renumbers rows.
//!
//! A database that is above the limit, for example because that was lowered, may do anything after
//! which it is no larger.

use cirrus_proto::Failure;

use crate::sqlite::errors;
use crate::sqlite::session::Session;
use crate::text::{Token, statements, tokens};

/// An upgrade, and a transaction that only removes data, may exceed the limit by this part of it.
/// Otherwise a full database could neither get a new table, nor note a deleted row in its full-text
/// index, and so could not make room.
const ALLOWANCE_DIVISOR: usize = 8;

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
        let mut allowed_bytes = session.limits().database_bytes;

        // A connection is opened with the room for a database that is within the limit.
        if session.file_bytes() > allowed_bytes {
            let usage = PageUsage::read(session)?;
            allowed_bytes = allowed_bytes.max(usage.used_bytes());
            let pages_max = 2 * allowed_bytes / usage.page_bytes;
            session.internal(&format!("PRAGMA max_page_count = {pages_max}"))?;
        }
        Ok(SizeLimit { allowed_bytes })
    }

    /// Like [`SizeLimit::for_transaction`], for all steps of an upgrade together.
    pub(crate) fn for_upgrade(session: &Session<'_>) -> Result<SizeLimit, Failure> {
        let mut limit = SizeLimit::for_transaction(session)?;
        limit.allowed_bytes += session.limits().database_bytes / ALLOWANCE_DIVISOR;
        Ok(limit)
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

        // This bound does not move with the database, since a trigger can make any DELETE add rows.
        let limit_bytes = session.limits().database_bytes;
        let is_within_allowance = used_bytes <= limit_bytes + limit_bytes / ALLOWANCE_DIVISOR;
        if is_within_allowance && intent() == Intent::OnlyRemoves {
            return Ok(());
        }
        Err(errors::database_too_large(session.limits()).with("actual", used_bytes))
    }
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
    let values: Vec<u32> = session.rows(&format!("PRAGMA main.{name}"), [], |row| row.get(0))?;
    match values.first() {
        Some(value) => Ok(*value as usize),
        None => Err(Failure::internal(format!("PRAGMA {name} has no value"))),
    }
}
