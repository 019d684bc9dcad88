//! Presents a stored database to SQLite as a file, during one request.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_kv::tables::database_pages::PageKeys;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredDatabase;

use crate::DatabaseId;
use crate::sqlite::running::Reads;
use crate::storage::page;

/// The file that SQLite reads and writes during a request.
#[derive(Debug)]
pub(crate) enum File {
    Pages(Pages),
    /// A whole file in memory. It is used for imports, whose pages are not stored yet.
    Image(Vec<u8>),
}

/// The pages that are stored, and the pages that the request has written, which take precedence.
#[derive(Debug)]
pub(crate) struct Pages {
    keys: PageKeys,
    page_bytes: usize,
    page_count: u32,
    /// Number of stored pages that still belong to the file. If the request truncates the file,
    /// later stored pages no longer count.
    stored_count: u32,
    written: BTreeMap<u32, Box<[u8]>>,
    /// The pages that the request read first, in their stored form. They are kept since SQLite
    /// reads a file's first page three times when it opens the file, and since written pages are
    /// compared with them.
    stored: BTreeMap<u32, Bytes>,
    /// The reason why a page could not be read. SQLite only learns that the read has failed.
    fault: Option<Failure>,
}

/// A database after a request.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) page_count: u32,
    /// The written pages. They include all pages after the last stored one. Earlier pages may be
    /// equal to their stored versions.
    pub(crate) pages: BTreeMap<u32, Box<[u8]>>,
    /// The previous contents of some pages, in their stored form.
    pub(crate) stored: BTreeMap<u32, Bytes>,
}

impl Written {
    /// Whether the pages surely fit into a write set of this size, together with the entry and the
    /// removal of pages after the new end.
    pub(crate) fn fits(
        &self,
        id: &DatabaseId,
        before: &StoredDatabase,
        write_set_bytes: usize,
    ) -> bool {
        // Escaping may double the length of a name in a key.
        let key_bytes = PAGE_OVERHEAD_BYTES + 2 * (id.user.len() + id.dbname.len());
        let bytes_per_page = before.page_bytes as usize + key_bytes;

        let removed_pages = before.page_count.saturating_sub(self.page_count) as usize;
        let page_count = self.pages.len() + removed_pages + SPARE_PAGES;
        let bitmap_bytes = before.delta.as_ref().map_or(0, |delta| delta.bitmap.len());
        page_count * bytes_per_page + bitmap_bytes <= write_set_bytes
    }
}

/// Upper bound on what a stored page and its key take, beyond the contents and the two names.
const PAGE_OVERHEAD_BYTES: usize = 24;

/// Room in a write set that is left for the database's entry, counted in pages.
const SPARE_PAGES: usize = 4;

/// Maximum number of stored pages that a request keeps in memory.
const STORED_KEPT: usize = 16;

/// The error for an unaligned access or an unreadable page. SQLite treats it as an I/O error.
#[derive(Debug)]
pub(crate) struct Unreadable;

impl File {
    /// Returns the file of a stored database.
    pub(crate) fn of_database(id: &DatabaseId, entry: &StoredDatabase) -> File {
        File::Pages(Pages {
            keys: PageKeys::new(id, entry),
            page_bytes: entry.page_bytes as usize,
            page_count: entry.page_count,
            stored_count: entry.page_count,
            written: BTreeMap::new(),
            stored: BTreeMap::new(),
            fault: None,
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            File::Pages(pages) => pages.page_count as usize * pages.page_bytes,
            File::Image(image) => image.len(),
        }
    }

    /// Returns the memory that the written pages take, in bytes.
    pub(crate) fn written_bytes(&self) -> usize {
        match self {
            File::Pages(pages) => pages.written.len() * pages.page_bytes,
            File::Image(image) => image.len(),
        }
    }

    /// Returns all pages in their stored form, if the request has written each of them.
    pub(crate) fn encode_if_new(&self) -> Option<Vec<Bytes>> {
        let File::Pages(pages) = self else {
            return None;
        };
        let encode = |number| Some(page::encode(pages.written.get(&number)?));
        (1..=pages.page_count).map(encode).collect()
    }

    /// Fills `buffer` with the file's contents from `offset` on. Returns the number of bytes read,
    /// which is smaller than the buffer at the end of the file.
    pub(crate) fn read(
        &mut self,
        reads: &dyn Reads,
        offset: usize,
        buffer: &mut [u8],
    ) -> Result<usize, Unreadable> {
        let length = buffer.len().min(self.bytes().saturating_sub(offset));
        let buffer = &mut buffer[..length];
        match self {
            File::Image(image) => buffer.copy_from_slice(&image[offset..offset + length]),
            File::Pages(pages) => pages.read(reads, offset, buffer)?,
        }
        Ok(length)
    }

    pub(crate) fn write(&mut self, offset: usize, data: &[u8]) -> Result<(), Unreadable> {
        match self {
            File::Image(image) => {
                let end = offset.checked_add(data.len()).ok_or(Unreadable)?;
                if image.len() < end {
                    image.resize(end, 0);
                }
                image[offset..end].copy_from_slice(data);
                Ok(())
            }
            File::Pages(pages) => pages.write(offset, data),
        }
    }

    pub(crate) fn truncate(&mut self, bytes: usize) -> Result<(), Unreadable> {
        match self {
            File::Image(image) => image.truncate(bytes),
            File::Pages(pages) => pages.truncate(bytes)?,
        }
        Ok(())
    }

    /// Returns the reason why a read failed.
    pub(crate) fn take_fault(&mut self) -> Option<Failure> {
        match self {
            File::Pages(pages) => pages.fault.take(),
            File::Image(_) => None,
        }
    }
}

impl Pages {
    /// Fills `buffer` from `offset` on, page by page. Pages are numbered from 1.
    fn read(
        &mut self,
        reads: &dyn Reads,
        mut offset: usize,
        mut buffer: &mut [u8],
    ) -> Result<(), Unreadable> {
        while !buffer.is_empty() {
            let number = (offset / self.page_bytes) as u32 + 1;
            let offset_in_page = offset % self.page_bytes;
            let length = buffer.len().min(self.page_bytes - offset_in_page);
            let (part, remainder) = buffer.split_at_mut(length);

            if length == self.page_bytes {
                self.read_page(reads, number, part)?;
            } else {
                let mut page = vec![0; self.page_bytes];
                self.read_page(reads, number, &mut page)?;
                part.copy_from_slice(&page[offset_in_page..offset_in_page + length]);
            }

            offset += length;
            buffer = remainder;
        }
        Ok(())
    }

    /// Fills `page` with the page as the request sees it. If that fails, keeps the first reason in
    /// `fault`.
    fn read_page(
        &mut self,
        reads: &dyn Reads,
        number: u32,
        page: &mut [u8],
    ) -> Result<(), Unreadable> {
        if let Some(written) = self.written.get(&number) {
            page.copy_from_slice(written);
            return Ok(());
        }

        // SQLite may write pages out of order. Until the pages in between are written, they are
        // zeros.
        if number > self.stored_count {
            page.fill(0);
            return Ok(());
        }

        if let Err(failure) = self.read_stored_page(reads, number, page) {
            self.fault.get_or_insert(failure);
            return Err(Unreadable);
        }
        Ok(())
    }

    /// Decodes a stored page into `page`. The first few that are read stay in memory.
    fn read_stored_page(
        &mut self,
        reads: &dyn Reads,
        number: u32,
        page: &mut [u8],
    ) -> Result<(), Failure> {
        if let Some(stored) = self.stored.get(&number)
            && page::decode(stored, page)
        {
            return Ok(());
        }

        let Some(stored) = reads.get(&self.keys.key(number))? else {
            return Err(page::damaged(number, "missing"));
        };
        if !page::decode(&stored, page) {
            return Err(page::damaged(number, "corrupt"));
        }

        if self.stored.len() < STORED_KEPT {
            self.stored.insert(number, stored);
        }
        Ok(())
    }

    /// Writes whole pages. The file grows if they lie after its end.
    fn write(&mut self, offset: usize, data: &[u8]) -> Result<(), Unreadable> {
        if !offset.is_multiple_of(self.page_bytes) || !data.len().is_multiple_of(self.page_bytes) {
            return Err(Unreadable);
        }

        let pages_before = u32::try_from(offset / self.page_bytes).map_err(|_| Unreadable)?;
        for (number, page) in (pages_before + 1..).zip(data.chunks_exact(self.page_bytes)) {
            if let Some(written) = self.written.get_mut(&number) {
                written.copy_from_slice(page);
            } else {
                self.written.insert(number, page.into());
            }
            self.page_count = self.page_count.max(number);
        }
        Ok(())
    }

    /// Cuts the file to whole pages, and drops what was written after them.
    fn truncate(&mut self, bytes: usize) -> Result<(), Unreadable> {
        if !bytes.is_multiple_of(self.page_bytes) {
            return Err(Unreadable);
        }
        self.page_count = self.page_count.min((bytes / self.page_bytes) as u32);
        self.stored_count = self.stored_count.min(self.page_count);
        self.written.split_off(&(self.page_count + 1));
        Ok(())
    }

    /// Returns the written pages, including zeros for pages that SQLite skipped.
    pub(crate) fn into_written(mut self) -> Written {
        for number in self.stored_count + 1..=self.page_count {
            self.written
                .entry(number)
                .or_insert_with(|| vec![0; self.page_bytes].into());
        }
        Written {
            page_count: self.page_count,
            pages: self.written,
            stored: self.stored,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use bytes::Bytes;

    use super::*;

    /// Stored pages of 4 bytes, which contain the page's number four times. Records the number of
    /// each page that is read.
    struct Stored(u32, RefCell<Vec<u32>>);

    impl Reads for Stored {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
            let number = u32::from_be_bytes(*key.last_chunk().unwrap());
            self.1.borrow_mut().push(number);
            Ok((number <= self.0).then(|| page::encode(&[number as u8; 4])))
        }
    }

    fn file_of_pages(page_count: u32) -> File {
        let entry = StoredDatabase {
            page_bytes: 4,
            page_count,
            ..StoredDatabase::default()
        };
        File::of_database(&DatabaseId::new(0, "ada", "shop"), &entry)
    }

    fn read(file: &mut File, stored: &Stored, offset: usize, length: usize) -> Vec<u8> {
        let mut buffer = vec![9; length];
        let read = file.read(stored, offset, &mut buffer).unwrap();
        buffer.truncate(read);
        buffer
    }

    #[test]
    fn pages_are_read_where_they_lie_and_written_over_what_is_stored() {
        let stored = Stored(3, RefCell::default());
        let mut file = file_of_pages(3);
        assert_eq!(read(&mut file, &stored, 4, 4), [2; 4]);
        assert_eq!(read(&mut file, &stored, 2, 4), [1, 1, 2, 2]);
        assert_eq!(read(&mut file, &stored, 10, 9), [3, 3], "up to the end");
        assert!(read(&mut file, &stored, 100, 4).is_empty());

        file.write(4, &[7; 4]).unwrap();
        file.write(16, &[8; 4]).unwrap();
        assert_eq!(
            read(&mut file, &stored, 0, 20),
            [[1; 4], [7; 4], [3; 4], [0; 4], [8; 4]].concat()
        );
        assert!(file.write(2, &[0; 4]).is_err());
        assert!(file.write(4, &[0; 3]).is_err());

        file.truncate(4).unwrap();
        file.write(8, &[6; 4]).unwrap();
        assert_eq!(
            read(&mut file, &stored, 0, 12),
            [[1; 4], [0; 4], [6; 4]].concat(),
            "what was cut off is gone"
        );
        let File::Pages(pages) = file else {
            unreachable!()
        };
        let written = pages.into_written();
        assert_eq!(written.page_count, 3);
        assert_eq!(
            written.pages.into_iter().collect::<Vec<_>>(),
            [(2, [0; 4].into()), (3, [6; 4].into())]
        );
    }

    #[test]
    fn the_first_pages_are_fetched_once() {
        let stored = Stored(40, RefCell::default());
        let mut file = file_of_pages(40);
        for _ in 0..3 {
            read(&mut file, &stored, 0, 3);
            read(&mut file, &stored, 0, 4);
        }
        assert_eq!(*stored.1.borrow(), [1]);
        read(&mut file, &stored, 0, 160);
        assert_eq!(stored.1.borrow().len(), 40);
        file.write(0, &[7; 4]).unwrap();
        let File::Pages(pages) = file else {
            unreachable!()
        };
        let written = pages.into_written();
        assert_eq!(
            (written.stored.len(), &written.stored[&1]),
            (STORED_KEPT, &page::encode(&[1; 4]))
        );
    }

    #[test]
    fn a_page_that_is_missing_is_a_fault_of_the_node() {
        let stored = Stored(1, RefCell::default());
        let mut file = file_of_pages(2);
        assert!(file.read(&stored, 4, &mut [0; 4]).is_err());
        assert_eq!(
            file.take_fault().unwrap().message,
            "page 2 of a SQL database is missing; look for a damaged replica with `cirrus cluster \
             verify`, or restore the database's user from a backup with `cirrus restore-user`"
        );
        assert_eq!(file.take_fault(), None);
    }

    #[test]
    fn an_image_is_read_and_written_anywhere() {
        let stored = Stored(0, RefCell::default());
        let mut file = File::Image(vec![1, 2, 3]);
        file.write(5, &[6]).unwrap();
        assert_eq!(read(&mut file, &stored, 1, 9), [2, 3, 0, 0, 6]);
        file.truncate(2).unwrap();
        assert_eq!(file.bytes(), 2);
    }
}
