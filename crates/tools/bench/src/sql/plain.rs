//! Plain SQLite: one file for each user, on this machine's disk, accessed directly by this process.
//!
//! SQLite runs with its original file system, memory allocator and defaults. A Cirrus node replaces
//! these for its whole process (through `cirrus-sql`), but no node runs in this process.
//!
//! The bench uses the files as a well-written program would: it keeps databases open as the
//! cluster does, with their compiled statements, and clients of the same file wait for each other
//! instead of running into SQLite's locks.

use std::collections::VecDeque;
use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags, params};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::address_book::{DDL, FILL, INSERT, SELECT, UPDATE, Write, contacts, user};
use super::databases::Databases;
use crate::recorder::OperationError;

/// How SQLite makes a transaction atomic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Journal {
    /// A rollback journal, deleted after each transaction: SQLite's default.
    Delete,
    /// A write-ahead log.
    Wal,
}

impl Journal {
    /// Returns the number of file descriptors that a connection holds.
    fn files(self) -> usize {
        match self {
            Journal::Delete => 1,
            Journal::Wal => 3,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Journal::Delete => "DELETE",
            Journal::Wal => "WAL",
        }
    }
}

/// Number of directories over which the files are spread, so that no directory is large.
const DIRECTORIES: u32 = 1024;
/// File descriptors reserved for everything except kept connections: journals, directories, the
/// program itself.
const OTHER_FILES: usize = 1000;

/// All users' files. Clones share them.
#[derive(Clone)]
pub(crate) struct PlainFiles(Arc<Files>);

struct Files {
    root: PathBuf,
    rows: u32,
    journal: Journal,
    /// Each database's connection, if it is open. Locked while the database is in use.
    places: Vec<Mutex<Option<Connection>>>,
    /// Open databases, in the order in which they were opened. All are used equally often, so
    /// closing the first one is as good as closing the least recently used one.
    open: Mutex<VecDeque<u32>>,
    /// Maximum number of connections that stay open. If it is 0, each request opens the file and
    /// closes it again.
    connections_max: usize,
}

impl PlainFiles {
    /// Prepares files for `count` databases below `root`. At most `connections_max` stay open, or
    /// fewer if the system does not let this process open that many files.
    pub(crate) fn new(
        root: &Path,
        count: u32,
        rows: u32,
        connections_max: usize,
        journal: Journal,
    ) -> anyhow::Result<Self> {
        let possible = files_max().saturating_sub(OTHER_FILES) / journal.files();
        for directory in 0..DIRECTORIES.min(count) {
            let directory = root.join(directory.to_string());
            fs::create_dir_all(&directory)
                .with_context(|| format!("creating {}", directory.display()))?;
        }
        Ok(PlainFiles(Arc::new(Files {
            root: root.to_owned(),
            rows,
            journal,
            places: (0..count).map(|_| Mutex::default()).collect(),
            open: Mutex::default(),
            connections_max: connections_max.min(possible),
        })))
    }

    /// Returns the maximum number of connections that are kept open.
    pub(crate) fn connections_max(&self) -> usize {
        self.0.connections_max
    }
}

/// Raises this process's limit on file descriptors as far as the system allows, and returns it.
fn files_max() -> usize {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        // The usual default on Linux.
        return 1024;
    };
    let files = if setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok() {
        hard
    } else {
        soft
    };
    usize::try_from(files).unwrap_or(usize::MAX)
}

/// Writes the new databases from the system's cache to the disk.
pub(crate) fn sync() {
    nix::unistd::sync();
}

impl Files {
    fn path(&self, database: u32) -> PathBuf {
        self.root
            .join((database % DIRECTORIES).to_string())
            .join(format!("{}.sqlite", user(database)))
    }

    fn open_file(&self, database: u32, create: OpenFlags) -> rusqlite::Result<Connection> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX | create;
        Connection::open_with_flags(self.path(database), flags)
    }

    /// Creates a database, or switches an existing one to another journal mode. The changes are not
    /// durable until [`sync`] is called. Returns false if the database already existed.
    fn fill(&self, database: u32) -> rusqlite::Result<bool> {
        let mut connection = self.open_file(database, OpenFlags::SQLITE_OPEN_CREATE)?;
        connection.execute_batch(&format!(
            "PRAGMA synchronous = OFF; PRAGMA journal_mode = {};",
            self.journal.name()
        ))?;

        let transaction = connection.transaction()?;
        let objects: u32 =
            transaction.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0))?;
        if objects > 0 {
            return Ok(false);
        }

        transaction.execute_batch(DDL)?;
        {
            let mut insert = transaction.prepare(FILL)?;
            for (id, contact) in (1..).zip(contacts(database, self.rows)) {
                let _: usize =
                    insert.execute(params![id, contact.name, contact.email, contact.phone])?;
            }
        }
        transaction.commit()?;
        Ok(true)
    }

    /// Runs `work` on the database's connection, while other clients of this database wait. Opens
    /// the file if necessary, and then keeps it open unless `connections_max` is 0.
    fn with<R>(
        &self,
        database: u32,
        work: impl FnOnce(&Connection) -> rusqlite::Result<R>,
    ) -> rusqlite::Result<R> {
        let mut place = self.places[database as usize].lock();
        if let Some(connection) = &*place {
            return work(connection);
        }

        let connection = self.open_file(database, OpenFlags::empty())?;
        connection.execute_batch("PRAGMA synchronous = FULL")?;
        let outcome = work(&connection);
        if self.connections_max > 0 {
            *place = Some(connection);
            drop(place);
            self.close_surplus(database);
        }
        outcome
    }

    /// Records that `opened` is open now. If that makes more than `connections_max` databases,
    /// closes those that have been open the longest.
    fn close_surplus(&self, opened: u32) {
        let mut open = self.open.lock();
        open.push_back(opened);
        let mut closed = Vec::new();
        for _ in self.connections_max..open.len() {
            let Some(longest) = open.pop_front() else {
                break;
            };
            match self.places[longest as usize].try_lock() {
                Some(mut place) => {
                    if let Some(connection) = place.take() {
                        closed.push(connection);
                    }
                }
                // The database is in use, so keep it open. A later call tries again.
                None => open.push_back(longest),
            }
        }
        // Release the list before closing the connections, since other threads need it.
        drop(open);
        drop(closed);
    }
}

impl Databases for PlainFiles {
    /// Runs the client on a blocking thread: SQLite works in its caller's thread, and waits for the
    /// disk there.
    fn spawn(&self, client: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let runtime = Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(client))
    }

    async fn fill(&self, database: u32) -> Result<bool, OperationError> {
        Ok(self.0.fill(database)?)
    }

    async fn read(&self, database: u32, id: u32) -> Result<(), OperationError> {
        let read = |connection: &Connection| {
            connection.prepare_cached(SELECT)?.query_row([id], |row| {
                // Decode the row, as a program that uses it would.
                let cells: (String, String, String) = (row.get(0)?, row.get(1)?, row.get(2)?);
                Ok(cells)
            })
        };
        self.0.with(database, read).map(drop).map_err(Into::into)
    }

    async fn write(&self, database: u32, write: Write) -> Result<(), OperationError> {
        let write = |connection: &Connection| match &write {
            Write::Insert(contact) => connection.prepare_cached(INSERT)?.execute([
                &contact.name,
                &contact.email,
                &contact.phone,
            ]),
            Write::Update { id, phone } => connection
                .prepare_cached(UPDATE)?
                .execute(params![id, phone]),
        };
        match self.0.with(database, write)? {
            1 => Ok(()),
            rows => Err(OperationError::new(
                "WRONG_RESULT",
                format!("a write changed {rows} rows, not 1"),
            )),
        }
    }
}

impl From<rusqlite::Error> for OperationError {
    fn from(error: rusqlite::Error) -> Self {
        let kind = error
            .sqlite_error_code()
            .map_or_else(|| "SQLITE".to_owned(), |code| format!("SQLITE_{code:?}"));
        OperationError::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn files_are_created_once_written_to_and_no_more_of_them_open_than_allowed() {
        let root = tempfile::tempdir().unwrap();
        let files = PlainFiles::new(root.path(), 20, 10, 3, Journal::Delete).unwrap();
        for database in 0..20 {
            assert!(files.fill(database).await.unwrap() && !files.fill(database).await.unwrap());
        }
        assert_eq!(
            fs::metadata(files.0.path(7)).unwrap().len(),
            3 * 4096,
            "schema, table, index"
        );
        for database in 0..20 {
            files.read(database, 10).await.unwrap();
            files
                .write(
                    database,
                    Write::Update {
                        id: 1,
                        phone: "1".to_owned(),
                    },
                )
                .await
                .unwrap();
        }
        let open = files
            .0
            .places
            .iter()
            .filter(|place| place.lock().is_some())
            .count();
        assert_eq!((open, files.0.open.lock().len()), (3, 3));
        assert_eq!(
            files.read(0, 11).await.unwrap_err().kind,
            "SQLITE",
            "there is no such row"
        );
        let level: i64 = files
            .0
            .with(0, |open| {
                open.query_row("PRAGMA synchronous", [], |row| row.get(0))
            })
            .unwrap();
        assert_eq!(level, 2, "FULL");
    }

    #[tokio::test]
    async fn filling_again_changes_the_journal_mode_and_keeps_the_rows() {
        let root = tempfile::tempdir().unwrap();
        let files = PlainFiles::new(root.path(), 1, 10, 0, Journal::Delete).unwrap();
        files.fill(0).await.unwrap();
        let files = PlainFiles::new(root.path(), 1, 10, 0, Journal::Wal).unwrap();
        assert!(!files.fill(0).await.unwrap());
        let mode: String = files
            .0
            .with(0, |open| {
                open.query_row("PRAGMA journal_mode", [], |row| row.get(0))
            })
            .unwrap();
        assert_eq!(mode, "wal");
        files.read(0, 10).await.unwrap();
        assert!(files.0.places[0].lock().is_none(), "nothing is kept open");
    }
}
