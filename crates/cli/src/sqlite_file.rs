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

/// The suffixes of the database's own file, and of its logs.
const SUFFIXES: [&str; 3] = ["", "-wal", "-journal"];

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
    let mut logs = SUFFIXES[1..].iter().map(|suffix| beside(path, suffix));
    match logs.find(|log| fs::metadata(log).is_ok_and(|log| log.len() > 0)) {
        Some(log) => Err(at(
            &log,
            "belongs to another database, and SQLite would apply it to the new file",
        )),
        None => Ok(()),
    }
}

fn read_database(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    // A dry run checks the file as a node does, which is possible only if this comes before any
    // other use of SQLite.
    cirrus_sql::initialize()?;
    if !fs::metadata(path)?.is_file() {
        return contents(path, bytes_max)?.context("has vanished");
    }
    // The logs are beside the file to which a link leads.
    let path = &fs::canonicalize(path)?;
    let mut header = Vec::new();
    fs::File::open(path)?
        .take(READ_VERSION_AT as u64 + 1)
        .read_to_end(&mut header)?;
    // Even a reader creates the two files of WAL mode if they are missing. No program shares the
    // database in that case.
    let is_shareable = header.get(READ_VERSION_AT) != Some(&WAL_MODE)
        && !beside(path, "-wal").try_exists()?
        || beside(path, "-wal").try_exists()? && beside(path, "-shm").try_exists()?;
    // SQLite fills a last page that is cut short with zeros, and says nothing. Without its help,
    // the cluster refuses such a file.
    if header.len() > READ_VERSION_AT
        && is_shareable
        && (is_whole(path, &header)? || check_no_log(path).is_err())
    {
        match cirrus_guarded_stack::run(|| read_under_lock(path, bytes_max)) {
            Err(error) => match error
                .downcast_ref()
                .and_then(rusqlite::Error::sqlite_error_code)
            {
                None => return Err(error),
                Some(ErrorCode::DatabaseBusy) => bail!("another program keeps the database locked"),
                // The database needs a recovery, which writes, or it is damaged.
                Some(_) => {}
            },
            read => return read,
        }
    }
    cirrus_guarded_stack::run(|| read_copy(path, bytes_max))
}

/// Whether a file consists of whole pages.
fn is_whole(path: &Path, header: &[u8]) -> Result<bool> {
    let file_bytes = fs::metadata(path)?.len();
    Ok(cirrus_sql::page_bytes(header)
        .is_some_and(|page_bytes| file_bytes.is_multiple_of(page_bytes as u64)))
}

/// Reads the database as one of SQLite's readers, which sees a snapshot even while others write.
fn read_under_lock(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let encoded: String = path
        .as_os_str()
        .as_bytes()
        .iter()
        .map(|byte| format!("%{byte:02x}"))
        .collect();
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    snapshot(
        &Connection::open_with_flags(format!("file:{encoded}?readonly_shm=1"), flags)?,
        bytes_max,
    )
}

/// Lets SQLite recover a private copy of the database and its logs.
fn read_copy(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let files = || {
        let file = |suffix: &str| {
            contents(
                &beside(path, suffix),
                if suffix.is_empty() {
                    bytes_max
                } else {
                    bytes_max * LOG_FACTOR_MAX
                },
            )
        };
        SUFFIXES.into_iter().map(file).collect::<Result<Vec<_>>>()
    };
    let mut found = files()?;
    ensure!(
        found == files()?,
        "another program is writing the database: stop it, or import a copy from VACUUM INTO"
    );
    if found[1..].iter().flatten().all(Vec::is_empty) {
        return found.swap_remove(0).context("has vanished");
    }
    // SQLite would discard these logs without a word, and with them whatever they were meant to
    // contain.
    ensure!(
        found[0].as_ref().is_some_and(|file| !file.is_empty()) || found[1].is_none(),
        "is empty, but has a -wal file"
    );
    let is_wal = |wal: &Vec<u8>| wal.is_empty() || wal.starts_with(&WAL_MAGIC);
    ensure!(
        found[1].iter().all(is_wal),
        "the -wal file beside it is damaged, and the database is incomplete without it"
    );
    let folder = tempfile::tempdir().context("a temporary directory")?;
    let copy = folder.path().join("database");
    for (suffix, file) in SUFFIXES.into_iter().zip(found) {
        if let Some(file) = file {
            fs::write(beside(&copy, suffix), file).context("a temporary copy")?;
        }
    }
    snapshot(&Connection::open(copy)?, bytes_max)
}

fn snapshot(database: &Connection, bytes_max: u64) -> Result<Vec<u8>> {
    let reading = database.unchecked_transaction()?;
    let pragma =
        |name| reading.pragma_query_value(None, name, |row| row.get::<_, u32>(0).map(u64::from));
    let bytes = pragma("page_count")? * pragma("page_size")?;
    ensure!(
        bytes <= bytes_max,
        "has {bytes} bytes, above the limit of {bytes_max}"
    );
    // Serializing the database itself would turn pages that cannot be read into zeros.
    let mut copy = Connection::open_in_memory()?;
    let step = Backup::new(&reading, &mut copy)?.step(-1)?;
    ensure!(
        step == StepResult::Done,
        "another program keeps the database locked"
    );
    Ok(copy.serialize(MAIN_DB)?.to_vec())
}

/// Returns `None` if there is no such file.
fn contents(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    let mut contents = Vec::new();
    match fs::File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut contents))
    {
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
