//! Exports databases as files for SQLite's own tools, and imports such files.
//!
//! An import uses no staged page set, which would not reserve the database's name: a request could
//! create an empty database meanwhile.

mod conversion;
mod mark;

use std::fmt;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::tables::database_pages::PageKeys;
use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{DatabaseStage, StoredDatabase};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};

use self::conversion::convert;
pub use self::mark::{ExportMark, last_migration_of_file};
use crate::sqlite::running::{Committed, Reads};
use crate::storage::keys::{page_key, page_prefix};
use crate::storage::page;
use crate::storage::stored::{
    Changes, check_page_size, entry, live_entry, new_generation, not_found,
};
use crate::{DatabaseId, Databases, is_live};

/// The first bytes of a SQLite file.
const MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// The size of the file's header, which is in the first page, and the offsets of its fields. See
/// <https://www.sqlite.org/fileformat.html>.
const HEADER_BYTES: usize = 100;
const PAGE_BYTES_AT: usize = 16;
const WRITE_VERSION_AT: usize = 18;
const READ_VERSION_AT: usize = 19;
const CHANGE_COUNTER_AT: usize = 24;
const PAGE_COUNT_AT: usize = 28;
const VERSION_VALID_FOR_AT: usize = 92;

/// The read and write version in the header of a file with a rollback journal.
const ROLLBACK_JOURNAL: u8 = 1;

/// Name of the metadata field of `DATABASE_BUSY` that contains the time since the unfinished
/// database last changed, in milliseconds.
pub const IDLE_MS: &str = "idle_ms";
/// Name of the metadata field of `DATABASE_BUSY` that contains the unfinished database's
/// generation.
pub const GENERATION: &str = "generation";

/// Visits the pages of a database in order, until `visit` returns `Break`. Written one after
/// another, they form a file that SQLite's own tools can open.
///
/// # Errors
/// `DATABASE_NOT_FOUND` if the database does not exist.
pub fn export(
    view: &dyn View,
    id: &DatabaseId,
    limits: &SqlLimits,
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), Failure> {
    id.check(limits)?;
    let reads = Committed(view);
    let entry = live_entry(&reads, id)?.ok_or_else(|| not_found(id))?;

    let keys = PageKeys::new(id, &entry);
    let mut page = vec![0; entry.page_bytes as usize];
    for number in 1..=entry.page_count {
        let is_decoded = match reads.get(&keys.key(number))? {
            Some(stored) => page::decode(&stored, &mut page),
            None => false,
        };
        if !is_decoded {
            return Err(page::damaged(number, "missing or corrupt"));
        }

        if number == 1 {
            set_page_count(&mut page, entry.page_count);
            if let Some(mark) = ExportMark::of(&id.dbname, &entry) {
                mark.write(&mut page);
            }
        }
        if visit(&page).is_break() {
            break;
        }
    }
    Ok(())
}

/// Writes the number of pages into a file's header.
fn set_page_count(header: &mut [u8], page_count: u32) {
    // Other programs only trust the header's page count if these two counters are equal.
    header.copy_within(
        CHANGE_COUNTER_AT..CHANGE_COUNTER_AT + 4,
        VERSION_VALID_FOR_AT,
    );
    header[PAGE_COUNT_AT..PAGE_COUNT_AT + 4].copy_from_slice(&page_count.to_be_bytes());
}

/// A file that has been checked, and converted.
#[derive(Clone, PartialEq, Eq)]
pub struct Import {
    image: Bytes,
    page_bytes: usize,
    token: u64,
}

/// Consecutive pages of an import. The parts must be stored in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportPart {
    /// Distinguishes this import from others for the same database.
    pub token: u64,
    /// Page size, in bytes.
    pub page_bytes: u32,
    /// The number of pages in the whole database.
    pub page_count: u32,
    /// The number of the first page in `pages`, counted from 1.
    pub first_page: u32,
    /// The contents of the pages.
    pub pages: Bytes,
    /// The database's schema version. 0 means that it has none, so the next request upgrades it.
    pub schema_version: u64,
    /// The number of the database's last migration. An upgrade runs only migrations with higher
    /// numbers.
    pub migration: u64,
}

/// Leaves out the file, which is a user's data.
impl fmt::Debug for Import {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Import").finish_non_exhaustive()
    }
}

impl Import {
    /// Checks a file with SQLite's integrity check, and rewrites it without deleted data, in pages
    /// of `limits.page_bytes`. Takes up to `limits.import_cpu_ms`, so do not call it on an
    /// executor's thread.
    ///
    /// Accepts a file in WAL mode. The caller must have merged the separate WAL file into it.
    ///
    /// Fails with `DATABASE_INVALID`, with `DATABASE_TOO_LARGE`, and with reasons `SQL_*` if a
    /// limit is exceeded.
    pub fn prepare(file: &[u8], limits: &SqlLimits) -> Result<Import, Failure> {
        crate::initialize()?;
        let actual = file.len();
        // The conversion drops the free pages, and checks the size of the rest.
        let limit = limits.file_bytes();
        Failure::check_size(Reason::DatabaseTooLarge, "file", actual, limit)?;

        let file = without_excess(file);
        let original_page_bytes = check_header(file)?;

        // In WAL mode, SQLite would need a second file, which our file system does not have.
        let mut image = file.to_vec();
        image[WRITE_VERSION_AT] = ROLLBACK_JOURNAL;
        image[READ_VERSION_AT] = ROLLBACK_JOURNAL;

        let converted = convert(image, original_page_bytes, limits).map_err(as_invalid)?;
        let page_bytes = check_header(&converted).map_err(Failure::internal)?;
        Ok(Import {
            image: converted.into(),
            page_bytes,
            token: new_generation(),
        })
    }

    /// Returns the database's size, in bytes.
    pub fn bytes(&self) -> usize {
        self.image.len()
    }

    /// Splits the import into parts of at most `part_bytes`. If a single page is larger, each part
    /// contains one page.
    pub fn parts(&self, part_bytes: usize) -> impl Iterator<Item = ImportPart> {
        let pages_per_part = (part_bytes / self.page_bytes).max(1);
        let page_count = self.image.len() / self.page_bytes;
        (0..page_count).step_by(pages_per_part).map(move |first| {
            let end = (first + pages_per_part).min(page_count);
            ImportPart {
                token: self.token,
                page_bytes: self.page_bytes as u32,
                page_count: page_count as u32,
                first_page: first as u32 + 1,
                pages: self
                    .image
                    .slice(first * self.page_bytes..end * self.page_bytes),
                schema_version: 0,
                migration: 0,
            }
        })
    }
}

impl Databases {
    /// Stores a part of an import, in the order of [`Import::parts`]. Until the last part is
    /// stored, requests to the database fail with `DATABASE_BUSY`. To undo an abandoned import,
    /// call [`Databases::remove`].
    ///
    /// Fails with `DATABASE_EXISTS`, with `DATABASE_BUSY` if another import is running, with
    /// `INVALID_FIELD` if a part is out of order, and with `WRITE_SET_TOO_LARGE`.
    pub fn import(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        part: &ImportPart,
    ) -> Result<(), Failure> {
        id.check(self.limits())?;
        check_part(part, self.limits())?;

        let mut entry = entry_of_import(transaction, id, part)?;
        let next_page = entry.page_count + 1;
        if part.first_page != next_page {
            let problem = format!(
                "must be {next_page}, the next page of the import, not {}",
                part.first_page
            );
            return Err(Failure::invalid_field("first_page", problem));
        }
        transaction.note_new_database(id.slot());

        let prefix = page_prefix(id, entry.page_set);
        let pages = part.pages.chunks_exact(part.page_bytes as usize);
        let mut changes = Changes::default();
        for (number, page) in (part.first_page..).zip(pages) {
            changes.add(page_key(&prefix, number), None, Some(page::encode(page)));
            entry.page_count = number;
        }

        let is_complete = entry.page_count == part.page_count;
        if is_complete {
            entry.set_stage(DatabaseStage::Live);
            entry.generation = new_generation();
            entry.schema_version = part.schema_version;
            entry.migration = part.migration;
        } else {
            entry.set_stage(DatabaseStage::Importing);
        }
        changes.add_entry(id, &mut entry, transaction.now_ms());
        changes.write(transaction)
    }
}

/// Returns the entry that the earlier parts of this import have left, or a new one. Until an import
/// is complete, its token serves as the database's generation.
fn entry_of_import(
    transaction: &Transaction<'_>,
    id: &DatabaseId,
    part: &ImportPart,
) -> Result<StoredDatabase, Failure> {
    let Some(entry) = entry(transaction, id)? else {
        return Ok(StoredDatabase {
            generation: part.token,
            page_bytes: part.page_bytes,
            created_at_ms: transaction.now_ms(),
            ..StoredDatabase::default()
        });
    };
    if is_live(&entry) {
        return Err(Failure::new(
            Reason::DatabaseExists,
            "the database already exists; to replace it, first delete it with `cirrus sql delete`",
        ));
    }

    let is_same_import =
        entry.stage() == DatabaseStage::Importing && entry.generation == part.token;
    if !is_same_import {
        let idle_ms = transaction.now_ms().saturating_sub(entry.changed_at_ms);
        let problem =
            "the database is already being imported or removed; retry when that has finished";
        return Err(Failure::new(Reason::DatabaseBusy, problem)
            .with(IDLE_MS, idle_ms)
            .with(GENERATION, entry.generation));
    }
    Ok(entry)
}

/// Checks that a part has whole pages, which lie within a database of an allowed size.
fn check_part(part: &ImportPart, limits: &SqlLimits) -> Result<(), Failure> {
    let page_bytes = part.page_bytes as usize;
    check_page_size(page_bytes)?;

    let bytes = page_bytes * part.page_count as usize;
    Failure::check_size(
        Reason::DatabaseTooLarge,
        "database",
        bytes,
        limits.ceiling_bytes(),
    )?;

    if part.pages.is_empty() || !part.pages.len().is_multiple_of(page_bytes) {
        let bytes = part.pages.len();
        let problem =
            format!("has {bytes} bytes, but must be one or more pages of {page_bytes} bytes");
        return Err(Failure::invalid_field("pages", problem));
    }
    let last_page = part.first_page as usize + part.pages.len() / page_bytes - 1;
    if last_page > part.page_count as usize {
        return Err(Failure::invalid_field(
            "pages",
            format!(
                "the import goes beyond the database's page count of {}; send fewer pages, or \
                 correct page_count",
                part.page_count
            ),
        ));
    }
    Ok(())
}

/// Cuts off any bytes after the number of pages that the file's header states. SQLite ignores them,
/// too.
fn without_excess(file: &[u8]) -> &[u8] {
    match size_in_header(file) {
        Some(bytes) if bytes <= file.len() => &file[..bytes],
        _ => file,
    }
}

/// Returns the file's size according to its header; `None` if SQLite would not trust that.
fn size_in_header(file: &[u8]) -> Option<usize> {
    let page_count = page::u32_at(file, PAGE_COUNT_AT)?;
    let is_up_to_date =
        page::u32_at(file, CHANGE_COUNTER_AT) == page::u32_at(file, VERSION_VALID_FOR_AT);
    if !is_up_to_date || page_count == 0 {
        return None;
    }
    Some(page_count * page_bytes(file)?)
}

/// Returns the size of a file's pages. Refuses a file that SQLite would treat as empty or
/// truncated.
fn check_header(file: &[u8]) -> Result<usize, Failure> {
    let invalid = |problem: String| Failure::new(Reason::DatabaseInvalid, problem);
    if file.len() < HEADER_BYTES || !file.starts_with(MAGIC) {
        return Err(invalid(
            "the file is not a SQLite database: the SQLite header is missing".to_owned(),
        ));
    }
    let Some(page_bytes) = page_bytes(file) else {
        return Err(invalid(
            "the file's SQLite header has an invalid page size; the file may be damaged, so check \
             it with PRAGMA integrity_check in sqlite3"
                .to_owned(),
        ));
    };
    if !file.len().is_multiple_of(page_bytes) {
        return Err(invalid(format!(
            "the file has {} bytes, which is not a multiple of its page size of {page_bytes}; the \
             file may be truncated",
            file.len()
        )));
    }
    Ok(page_bytes)
}

/// Returns the size of a page, from the first bytes of a database file. `None` if they state no
/// valid size.
pub fn page_bytes(file: &[u8]) -> Option<usize> {
    let stored = page::u16_at(file, PAGE_BYTES_AT)?;
    match stored {
        // The largest size does not fit into the field, so 1 stands for it.
        1 => Some(65_536),
        512.. if stored.is_power_of_two() => Some(stored),
        _ => None,
    }
}

/// Converts errors that a damaged file can cause, so that they blame the file, not the node.
fn as_invalid(failure: Failure) -> Failure {
    match failure.reason {
        Reason::SqlTimeout | Reason::SqlMemory | Reason::SqlTooLarge | Reason::DatabaseTooLarge => {
            failure
        }
        // The authorizer allows an import everything, so an action is only refused if a name in it
        // cannot be decoded.
        Reason::SqlNotAllowed => Failure::new(
            Reason::DatabaseInvalid,
            "the name of a table, column, index or view is not UTF-8; rename that object, and \
             import the file again",
        ),
        _ => Failure {
            reason: Reason::DatabaseInvalid,
            ..failure
        },
    }
}
