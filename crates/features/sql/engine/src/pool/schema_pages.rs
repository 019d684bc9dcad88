//! Tells whether two databases have the same schema, without parsing it.
//!
//! SQLite derives a connection's schema from the file's header and from the table `sqlite_schema`,
//! a b-tree that begins on page 1 (<https://sqlite.org/fileformat2.html>). This module collects the
//! pages of that tree. They are compared byte by byte, so a crafted file cannot pass for another.
//!
//! A digest in the database's entry would save these reads, but the isolation of users would then
//! rest on every writer keeping it true.

use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;

use memchr::memmem;

use crate::sqlite::file::File;
use crate::sqlite::running::Reads;
use crate::storage::page::{u16_at, u32_at};

/// A larger schema is not compared. This also ends the walk through a tree that has a cycle.
const BYTES_MAX: usize = 1 << 20;

const FILE_HEADER_BYTES: usize = 100;
const RESERVED_BYTES_OFFSET: usize = 20;
const ENCODING_OFFSET: usize = 56;
const UTF_8: usize = 1;

/// The fields of the header that SQLite reads again when it has dropped its pages: the change
/// counter, the size and the free list; `user_version`; `application_id`; and the last writer.
const VARYING_FIELDS: [Range<usize>; 4] = [24..40, 60..64, 68..72, 92..100];

const INTERIOR_PAGE: u8 = 5;
const INTERIOR_HEADER_BYTES: usize = 12;
const LEAF_PAGE: u8 = 13;
const LEAF_HEADER_BYTES: usize = 8;
const CELL_COUNT_OFFSET: usize = 3;
const LAST_CHILD_OFFSET: usize = 8;
const PAGE_NUMBER_BYTES: usize = 4;

/// The pages from which SQLite parses a schema. A connection can go on to any database for which
/// they are equal.
#[derive(PartialEq, Eq)]
pub(crate) struct SchemaPages {
    hash: u64,
    pages: Box<[u8]>,
}

impl SchemaPages {
    /// Returns `None` if the file must not share connections with others. That includes a file that
    /// is empty, unusual or unreadable.
    pub(crate) fn read(file: &mut File, reads: &dyn Reads, page_bytes: usize) -> Option<Self> {
        let mut walk = Walk {
            file,
            reads,
            page_bytes,
            pages: Vec::new(),
            rows: Vec::new(),
        };
        if walk.visit_tree().is_none() {
            // SQLite reads the same pages next, and then reports what is wrong with them.
            walk.file.take_fault();
            return None;
        }

        let mut pages = walk.pages;
        let is_usual =
            pages[RESERVED_BYTES_OFFSET] == 0 && u32_at(&pages, ENCODING_OFFSET)? == UTF_8;
        if !is_usual || may_load_rows(walk.rows) {
            return None;
        }

        for field in VARYING_FIELDS {
            pages[field].fill(0);
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(&pages);
        Some(SchemaPages {
            hash: hasher.finish(),
            pages: pages.as_slice().into(),
        })
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.pages.len()
    }
}

/// Whether a connection with this schema may hold a user's rows outside its pages. Virtual tables
/// have caches, and the planner's statistics have samples. No spelling of them avoids these words.
fn may_load_rows(mut schema_rows: Vec<u8>) -> bool {
    schema_rows.make_ascii_lowercase();
    let has = |word: &str| memmem::find(&schema_rows, word.as_bytes()).is_some();
    has("sqlite_stat") || (has("virtual") && has("using"))
}

/// A walk through `sqlite_schema`. Its methods return `None` if it cannot go on.
struct Walk<'a> {
    file: &'a mut File,
    reads: &'a dyn Reads,
    page_bytes: usize,
    /// The pages so far, beginning with page 1.
    pages: Vec<u8>,
    /// The rows so far, each in one piece.
    rows: Vec<u8>,
}

impl Walk<'_> {
    fn visit_tree(&mut self) -> Option<()> {
        let mut pending = vec![1];
        while let Some(number) = pending.pop() {
            let page = self.read_page(number)?;
            let header_start = if number == 1 { FILE_HEADER_BYTES } else { 0 };
            let header = page.get(header_start..)?;

            match *header.first()? {
                INTERIOR_PAGE => {
                    for cell in cells(&page, header, INTERIOR_HEADER_BYTES)? {
                        pending.push(u32_at(cell, 0)?);
                    }
                    pending.push(u32_at(header, LAST_CHILD_OFFSET)?);
                }
                LEAF_PAGE => {
                    for cell in cells(&page, header, LEAF_HEADER_BYTES)? {
                        self.visit_row(cell)?;
                    }
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Reads the row that begins in a cell, and may go on in a chain of overflow pages.
    fn visit_row(&mut self, mut cell: &[u8]) -> Option<()> {
        let row_bytes = take_varint(&mut cell)?;
        let _rowid = take_varint(&mut cell)?;
        if self.rows.len() + row_bytes > BYTES_MAX {
            return None;
        }

        let local_bytes = bytes_in_cell(row_bytes, self.page_bytes);
        self.rows.extend_from_slice(cell.get(..local_bytes)?);
        let mut missing_bytes = row_bytes - local_bytes;
        let mut next_page = u32_at(cell, local_bytes);
        while missing_bytes > 0 {
            let page = self.read_page(next_page?)?;
            let contents = &page[PAGE_NUMBER_BYTES..];
            let part = &contents[..missing_bytes.min(contents.len())];
            self.rows.extend_from_slice(part);
            missing_bytes -= part.len();
            next_page = u32_at(&page, 0);
        }
        Some(())
    }

    fn read_page(&mut self, number: usize) -> Option<Vec<u8>> {
        let offset = number.checked_sub(1)? * self.page_bytes;
        if offset >= self.file.bytes() || self.pages.len() >= BYTES_MAX {
            return None;
        }

        let mut page = vec![0; self.page_bytes];
        self.file.read(self.reads, offset, &mut page).ok()?;
        self.pages.extend_from_slice(&page);
        Some(page)
    }
}

/// Returns a page's cells, each up to the end of the page. Their offsets follow the header.
fn cells<'p>(page: &'p [u8], header: &[u8], header_bytes: usize) -> Option<Vec<&'p [u8]>> {
    let mut cells = Vec::new();
    for index in 0..u16_at(header, CELL_COUNT_OFFSET)? {
        let offset = u16_at(header, header_bytes + index * size_of::<u16>())?;
        cells.push(page.get(offset..)?);
    }
    Some(cells)
}

/// Returns how much of a row is on its leaf, by the formulas in section 1.6 of the file format.
fn bytes_in_cell(row_bytes: usize, page_bytes: usize) -> usize {
    let most = page_bytes - 35;
    if row_bytes <= most {
        return row_bytes;
    }

    let least = (page_bytes - 12) * 32 / 255 - 23;
    let with_full_overflow = least + (row_bytes - least) % (page_bytes - PAGE_NUMBER_BYTES);
    if with_full_overflow <= most {
        with_full_overflow
    } else {
        least
    }
}

/// Removes a number from the front. Returns `None` if it is longer than any in a usual schema.
fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    const LENGTH_MAX: usize = 4;
    const CONTINUES: u8 = 0x80;

    let mut value = 0;
    for _ in 0..LENGTH_MAX {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value = (value << 7) | usize::from(byte & !CONTINUES);
        if byte & CONTINUES == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryShard;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use rusqlite::{Connection, MAIN_DB};

    use super::*;
    use crate::sqlite::running::Committed;

    const PAGE_BYTES: usize = 512;

    /// Returns a database with a table for each length, whose text is longer by that much.
    fn with_tables(lengths: &[usize]) -> Connection {
        crate::initialize().unwrap();
        let connection = Connection::open_in_memory().unwrap();
        let mut sql = format!("PRAGMA page_size = {PAGE_BYTES};");
        for (number, length) in lengths.iter().enumerate() {
            let padding = "x".repeat(*length);
            sql += &format!("CREATE TABLE t{number} (v DEFAULT '{padding}');");
        }
        connection.execute_batch(&sql).unwrap();
        connection
    }

    fn image(connection: &mut Connection) -> Vec<u8> {
        connection.serialize(MAIN_DB).unwrap().to_vec()
    }

    fn read(image: Vec<u8>) -> Option<SchemaPages> {
        let shard = MemoryShard::default();
        SchemaPages::read(&mut File::Image(image), &Committed(&shard.view), PAGE_BYTES)
    }

    proptest! {
        #[test]
        fn the_pages_are_those_that_sqlite_counts_and_ignore_rows(
            lengths in prop::collection::vec(0..1500_usize, 1..90),
        ) {
            let mut connection = with_tables(&lengths);
            let before = read(image(&mut connection)).unwrap();
            let size = "SELECT sum(pgsize) FROM dbstat WHERE name = 'sqlite_schema'";
            let expected_bytes: u32 = connection.query_row(size, [], |row| row.get(0)).unwrap();
            prop_assert_eq!(before.size_bytes(), expected_bytes as usize);

            let changes = "INSERT INTO t0 VALUES (zeroblob(5000)); DELETE FROM t0;
                PRAGMA user_version = 3; PRAGMA application_id = 4";
            connection.execute_batch(changes).unwrap();
            prop_assert!(read(image(&mut connection)) == Some(before));
        }

        #[test]
        fn a_damaged_file_ends_the_walk(
            damage in prop::collection::vec((any::<Index>(), 0..130_usize, 0..20_u8), 1..60),
        ) {
            let mut file = image(&mut with_tables(&[10, 900, 300, 1400, 20, 400]));
            for (page, offset, byte) in damage {
                let start = page.index(file.len() / PAGE_BYTES) * PAGE_BYTES;
                file[start + offset] = byte;
            }
            prop_assert!(read(file).is_none_or(|schema| schema.size_bytes() <= BYTES_MAX));
        }
    }

    #[test]
    fn a_virtual_table_is_noticed_wherever_pages_cut_its_text() {
        for length in 1..PAGE_BYTES {
            let mut connection = with_tables(&[]);
            let name = "n".repeat(length);
            let padding = " ".repeat(length);
            let create = format!("CREATE VIRTUAL TABLE {name} uSiNg {padding} dbstat");
            connection.execute_batch(&create).unwrap();
            assert!(read(image(&mut connection)).is_none(), "{length}");
        }
    }
}
