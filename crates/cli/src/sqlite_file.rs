//! Reads a SQLite file as SQLite does: with the transactions in its `-wal` file, and without the
//! half of one that its `-journal` undoes.
//!
//! None of these files is changed, and none is created beside them. A program may be using the
//! database meanwhile.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ErrorCode, MAIN_DB, OpenFlags};

use crate::output::at;

/// The suffixes of a database's logs.
const LOG_SUFFIXES: [&str; 2] = ["-wal", "-journal"];

/// The position of a byte in the file's header, and its value in WAL mode.
const READ_VERSION_AT: usize = 19;
const WAL_MODE: u8 = 2;

/// The first bytes of a WAL file. The fourth tells the byte order of its checksums.
const WAL_MAGIC: [u8; 3] = [0x37, 0x7f, 0x06];

/// Maximum size of a log, as a multiple of the database's. A WAL file may contain many versions of
/// each page.
const LOG_FACTOR_MAX: u64 = 8;

/// Returns the database as a single file of at most `bytes_max`. What is no database is returned as
/// it is, for the cluster to refuse.
pub(crate) fn read(path: &Path, bytes_max: u64) -> Result<Bytes, String> {
    read_database(path, bytes_max)
        .map(Bytes::from)
        .map_err(|error| at(path, format!("{error:#}")))
}

/// Fails if a log lies beside this path. SQLite would apply it to a new file there, although it
/// belongs to another database.
pub(crate) fn check_no_log(path: &Path) -> Result<(), String> {
    match find_log(path) {
        Some(log) => Err(at(
            &log,
            "belongs to another database, and SQLite would apply it to the new file; choose \
             another file name",
        )),
        None => Ok(()),
    }
}

/// Returns the path of a log beside the database that is not empty.
fn find_log(path: &Path) -> Option<PathBuf> {
    let has_contents = |log: &PathBuf| fs::metadata(log).is_ok_and(|metadata| metadata.len() > 0);
    LOG_SUFFIXES
        .iter()
        .map(|suffix| beside(path, suffix))
        .find(has_contents)
}

fn read_database(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    // A dry run checks the file as a node does, which is possible only if this comes before any
    // other use of SQLite.
    cirrus_sql::initialize()?;

    // Something like a pipe has no logs, and can be read only once.
    if !fs::metadata(path)?.is_file() {
        return contents(path, bytes_max)?.context("has vanished");
    }

    // The logs are beside the file to which a link leads.
    let path = &fs::canonicalize(path)?;
    if can_read_in_place(path)? {
        let error = match cirrus_guarded_stack::run(|| read_under_lock(path, bytes_max)) {
            Ok(file) => return Ok(file),
            Err(error) => error,
        };
        let sqlite_error = error.downcast_ref::<rusqlite::Error>();
        match sqlite_error.and_then(rusqlite::Error::sqlite_error_code) {
            None => return Err(error),
            Some(ErrorCode::DatabaseBusy) => {
                bail!("another program keeps the database locked; stop that program, and try again")
            }
            // The database needs a recovery, which writes, or it is damaged.
            Some(_) => {}
        }
    }
    cirrus_guarded_stack::run(|| read_copy(path, bytes_max))
}

/// Whether SQLite can open the original without creating files, and without hiding damage.
fn can_read_in_place(path: &Path) -> Result<bool> {
    let mut header = Vec::new();
    fs::File::open(path)?
        .take(READ_VERSION_AT as u64 + 1)
        .read_to_end(&mut header)?;
    let is_too_short = header.len() <= READ_VERSION_AT;

    // Even a reader creates the two files of WAL mode if they are missing. No program shares the
    // database in that case.
    let would_create_files = if beside(path, "-wal").try_exists()? {
        !beside(path, "-shm").try_exists()?
    } else {
        header.get(READ_VERSION_AT) == Some(&WAL_MODE)
    };
    if is_too_short || would_create_files {
        return Ok(false);
    }

    // SQLite fills a last page that is cut short with zeros, and says nothing. Without its help,
    // the cluster refuses such a file. But only SQLite can apply a log.
    Ok(is_whole(path, &header)? || find_log(path).is_some())
}

/// Whether a file consists of whole pages.
fn is_whole(path: &Path, header: &[u8]) -> Result<bool> {
    let file_bytes = fs::metadata(path)?.len();
    Ok(cirrus_sql::page_bytes(header)
        .is_some_and(|page_bytes| file_bytes.is_multiple_of(page_bytes as u64)))
}

/// Reads the database as one of SQLite's readers, which sees a snapshot even while others write.
fn read_under_lock(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    // Every byte is escaped, so that none has a special meaning in the URI.
    let path_bytes = path.as_os_str().as_bytes();
    let escaped_path: String = path_bytes
        .iter()
        .map(|byte| format!("%{byte:02x}"))
        .collect();
    let uri = format!("file:{escaped_path}?readonly_shm=1");

    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let database = Connection::open_with_flags(uri, flags)?;
    snapshot(&database, bytes_max)
}

/// The contents of a database's files. Each is `None` if the file does not exist.
#[derive(PartialEq)]
struct DatabaseFiles {
    database: Option<Vec<u8>>,
    wal: Option<Vec<u8>>,
    journal: Option<Vec<u8>>,
}

impl DatabaseFiles {
    fn read(path: &Path, bytes_max: u64) -> Result<DatabaseFiles> {
        Ok(DatabaseFiles {
            database: contents(path, bytes_max)?,
            wal: contents(&beside(path, "-wal"), bytes_max * LOG_FACTOR_MAX)?,
            journal: contents(&beside(path, "-journal"), bytes_max * LOG_FACTOR_MAX)?,
        })
    }

    fn logs_are_empty(&self) -> bool {
        self.wal.as_ref().is_none_or(Vec::is_empty)
            && self.journal.as_ref().is_none_or(Vec::is_empty)
    }

    /// Fails if SQLite would discard the WAL file without a word, and with it whatever it was meant
    /// to contain.
    fn check_wal(&self) -> Result<()> {
        let Some(wal) = &self.wal else {
            return Ok(());
        };

        let has_database = self.database.as_ref().is_some_and(|file| !file.is_empty());
        ensure!(
            has_database,
            "is empty, but has a -wal file; copy the database file again, together with its -wal \
             file"
        );
        ensure!(
            wal.is_empty() || wal.starts_with(&WAL_MAGIC),
            "the -wal file beside it is damaged, and the database is incomplete without it; copy \
             both files again"
        );
        Ok(())
    }

    /// Writes the database to `path`, and its logs beside it.
    fn write(self, path: &Path) -> io::Result<()> {
        if let Some(database) = self.database {
            fs::write(path, database)?;
        }
        if let Some(wal) = self.wal {
            fs::write(beside(path, "-wal"), wal)?;
        }
        if let Some(journal) = self.journal {
            fs::write(beside(path, "-journal"), journal)?;
        }
        Ok(())
    }
}

/// Lets SQLite recover a private copy of the database and its logs.
fn read_copy(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    // No lock is held, so the files are read twice to notice a writer.
    let files = DatabaseFiles::read(path, bytes_max)?;
    ensure!(
        files == DatabaseFiles::read(path, bytes_max)?,
        "another program is writing the database: stop it, or import a copy from VACUUM INTO"
    );
    if files.logs_are_empty() {
        return files.database.context("has vanished");
    }
    files.check_wal()?;

    let folder = tempfile::tempdir().context("creating a temporary directory")?;
    let copy = folder.path().join("database");
    files.write(&copy).context("writing a temporary copy")?;
    snapshot(&Connection::open(copy)?, bytes_max)
}

/// Returns the contents of an open database as a single file.
fn snapshot(database: &Connection, bytes_max: u64) -> Result<Vec<u8>> {
    const ALL_PAGES: i32 = -1;

    let transaction = database.unchecked_transaction()?;
    let page_count: u32 = transaction.pragma_query_value(None, "page_count", |row| row.get(0))?;
    let page_bytes: u32 = transaction.pragma_query_value(None, "page_size", |row| row.get(0))?;
    let bytes = u64::from(page_count) * u64::from(page_bytes);
    ensure!(
        bytes <= bytes_max,
        "has {bytes} bytes, above the limit of {bytes_max}"
    );

    // Serializing the database itself would turn pages that cannot be read into zeros.
    let mut copy = Connection::open_in_memory()?;
    let step = Backup::new(&transaction, &mut copy)?.step(ALL_PAGES)?;
    ensure!(
        step == StepResult::Done,
        "another program keeps the database locked; stop that program, and try again"
    );
    Ok(copy.serialize(MAIN_DB)?.to_vec())
}

/// Reads a file of at most `bytes_max`. Returns `None` if there is no such file.
fn contents(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    // One byte more than the limit shows whether the file is too large.
    let mut contents = Vec::new();
    let read_bytes =
        fs::File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut contents));

    match read_bytes {
        Ok(bytes) if bytes as u64 > bytes_max => {
            bail!("{} is above the limit of {bytes_max} bytes", path.display())
        }
        Ok(_) => Ok(Some(contents)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => bail!(at(path, error)),
    }
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
