//! Imports databases from SQLite files, or from SPHiveDB's files, each of which contains many
//! databases.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::v1::SqlDatabase;
use cirrus_client::{Client, ClientError, Reason};
use cirrus_platform::retry::RetryPolicy;
use futures::stream::{self, StreamExt as _};

use super::path_pattern::PathPattern;
use super::source::{Content, ENTRY_BYTES_MAX, Effect, Entry, Progress, Sink, Source, Stored};
use super::tokyo_cabinet::TokyoCabinet;
use crate::failure::CommandError;
use crate::output::{at, database_name};
use crate::sqlite_file;

/// Number of files sent at the same time. A node accepts this many by default (`sql.imports`).
const IMPORTS_AT_ONCE: usize = 4;
/// The attempts to send a file.
const RETRY: RetryPolicy = RetryPolicy::linear(Duration::from_millis(250)).with_attempts_max(6);
/// How long to wait for another import of the same database. After this time without progress, the
/// cluster lets a new one replace it.
const BUSY_WAIT_MAX: Duration =
    Duration::from_millis(cirrus_proto::limits::IMPORT_ABANDONED_AFTER_MS);

/// A database's name, and the contents of its SQLite file.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DatabaseFile {
    pub(super) database: SqlDatabase,
    pub(super) file: Bytes,
    /// The number of the last migration that the database has had. `None`: the file must say so.
    pub(super) migration: Option<u64>,
}

impl Content for DatabaseFile {
    fn bytes(&self) -> usize {
        self.file.len()
    }

    fn name(&self) -> String {
        database_name(&self.database)
    }
}

/// The databases below a directory, sorted by the paths of their files, so that a repeated import
/// gives them the same numbers.
pub(super) struct DatabaseFiles {
    directory: PathBuf,
    pattern: PathPattern,
    /// The last migration that all of them have had, if it was named.
    migration: Option<u64>,
    /// Paths relative to the directory. The last one is read next.
    paths: Vec<PathBuf>,
    file_count: u64,
    /// The number of the last entry that was returned.
    number: u64,
    /// The SPHiveDB file that is being read.
    open_file: Option<SphivedbFile>,
}

/// A file in which each record's key is a user, and its value is that user's database.
struct SphivedbFile {
    records: TokyoCabinet,
    /// The dbname and dbfile from the file's path.
    name: SqlDatabase,
}

impl DatabaseFiles {
    /// Finds the files. Fails if none matches the pattern.
    pub(super) fn open(
        directory: &Path,
        pattern: PathPattern,
        migration: Option<u64>,
    ) -> Result<Self, String> {
        let mut paths = files_below(directory)?;
        let found_count = paths.len();
        paths.retain(|path| pattern.database(path.as_os_str().as_bytes()).is_some());
        if paths.is_empty() {
            let problem = format!(
                "none of {found_count} files matches the pattern {}",
                pattern.text()
            );
            return Err(at(directory, problem));
        }

        // The paths are taken from the end.
        paths.sort_unstable();
        paths.reverse();
        Ok(DatabaseFiles {
            directory: directory.to_owned(),
            pattern,
            migration,
            file_count: paths.len() as u64,
            paths,
            number: 0,
            open_file: None,
        })
    }

    /// Returns the next database, or why it cannot be read. Returns `None` after the last file.
    fn next_database(&mut self) -> Option<Result<DatabaseFile, String>> {
        loop {
            if let Some(content) = self.next_in_open_file() {
                return Some(content);
            }

            let relative_path = self.paths.pop()?;
            let path = self.directory.join(&relative_path);
            let name = match self.pattern.database(relative_path.as_os_str().as_bytes()) {
                Some(Ok(name)) => name,
                Some(Err(problem)) => return Some(Err(at(&path, problem))),
                None => continue,
            };

            if !self.pattern.of_tokyo_cabinet {
                return Some(self.read_sqlite_file(&path, name));
            }
            match TokyoCabinet::open(&path) {
                Ok(records) => self.open_file = Some(SphivedbFile { records, name }),
                Err(problem) => return Some(Err(problem)),
            }
        }
    }

    /// Returns the next database of the open SPHiveDB file, if there is one. Closes the file at its
    /// end.
    fn next_in_open_file(&mut self) -> Option<Result<DatabaseFile, String>> {
        let open_file = self.open_file.as_mut()?;
        let record = match open_file.records.next() {
            Ok(Some(record)) => record,
            Ok(None) => {
                self.open_file = None;
                return None;
            }
            // The rest of this file cannot be read, but the other files can.
            Err(problem) => {
                self.open_file = None;
                return Some(Err(problem));
            }
        };

        let name = open_file.name.clone();
        Some(record.content.map(|pair| DatabaseFile {
            database: SqlDatabase {
                user: pair.key,
                ..name
            },
            file: pair.value,
            migration: self.migration,
        }))
    }

    fn read_sqlite_file(&self, path: &Path, name: SqlDatabase) -> Result<DatabaseFile, String> {
        Ok(DatabaseFile {
            database: name,
            file: sqlite_file::read(path, ENTRY_BYTES_MAX)?,
            migration: self.migration,
        })
    }
}

/// A folder whose files have yet to be listed.
#[derive(Default)]
struct Folder {
    relative_path: PathBuf,
    /// The real paths of the folders through which it was reached.
    ancestors: Vec<PathBuf>,
}

/// Returns the relative paths of all files below a directory. Follows links.
fn files_below(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let mut files = Vec::new();
    let mut folders = vec![Folder::default()];
    while let Some(folder) = folders.pop() {
        let path = directory.join(&folder.relative_path);

        // A link that leads back to an ancestor would be followed forever.
        let real_path = fs::canonicalize(&path).map_err(|error| at(&path, error))?;
        if folder.ancestors.contains(&real_path) {
            continue;
        }
        let mut ancestors = folder.ancestors;
        ancestors.push(real_path);

        for entry in fs::read_dir(&path).map_err(|error| at(&path, error))? {
            let entry = entry.map_err(|error| at(&path, error))?;
            let relative_path = folder.relative_path.join(entry.file_name());
            if leads_to_folder(&entry)? {
                folders.push(Folder {
                    relative_path,
                    ancestors: ancestors.clone(),
                });
            } else {
                files.push(relative_path);
            }
        }
    }
    Ok(files)
}

/// Returns whether an entry is a folder, or a link to one.
fn leads_to_folder(entry: &fs::DirEntry) -> Result<bool, String> {
    let path = entry.path();
    let kind = entry.file_type().map_err(|error| at(&path, error))?;
    if kind.is_symlink() {
        Ok(path.is_dir())
    } else {
        Ok(kind.is_dir())
    }
}

impl Source for DatabaseFiles {
    type Content = DatabaseFile;

    const UNIT: &'static str = "database";

    fn next(&mut self) -> Result<Option<Entry<DatabaseFile>>, String> {
        let Some(content) = self.next_database() else {
            return Ok(None);
        };
        self.number += 1;
        Ok(Some(Entry {
            number: self.number,
            content,
        }))
    }

    fn progress(&self) -> Progress {
        Progress {
            position: self.file_count - self.paths.len() as u64,
            total: Some(self.file_count),
        }
    }
}

/// Stores databases in a cluster.
pub(super) struct Databases {
    client: Client,
}

/// Whether a database exists before it is imported.
#[derive(Clone, Copy, PartialEq)]
enum Presence {
    Present,
    Absent,
    /// The cluster could not answer.
    Unknown,
}

impl Databases {
    pub(super) fn new(client: Client) -> Self {
        Databases { client }
    }

    /// Stores a database unless it already exists.
    async fn import(&self, content: &DatabaseFile) -> Result<Effect, ClientError> {
        // SQLite treats an empty file as an empty database, and Cirrus treats a missing database as
        // empty. So there is nothing to send.
        if content.file.is_empty() {
            return Ok(Effect::Written);
        }

        // Ask first, since this is cheaper than sending a file that is then refused.
        let presence = self.presence(&content.database).await?;
        if presence == Presence::Present {
            return Ok(Effect::Existing);
        }
        self.send(content, presence).await
    }

    async fn presence(&self, database: &SqlDatabase) -> Result<Presence, ClientError> {
        let timeout = self.client.timeout().min(BUSY_WAIT_MAX);
        let client = self.client.with_timeout(timeout);
        let Err(error) = client.admin().describe_database(database.clone()).await else {
            return Ok(Presence::Present);
        };

        match error.reason() {
            Some(Reason::DatabaseNotFound) => Ok(Presence::Absent),
            // If an earlier import did not finish, this one replaces it.
            Some(Reason::DatabaseBusy) => Ok(Presence::Absent),
            _ if is_transient(&error) => Ok(Presence::Unknown),
            _ => Err(error),
        }
    }

    /// Sends a database's file, and repeats that after transient errors.
    async fn send(&self, content: &DatabaseFile, before: Presence) -> Result<Effect, ClientError> {
        let DatabaseFile {
            database,
            file,
            migration,
        } = content;
        let mut retries = RETRY.start();
        let mut perhaps_stored = false;
        loop {
            let admin = self.client.admin();
            let outcome = match *migration {
                Some(number) => {
                    let importing =
                        admin.import_migrated_database(database.clone(), file.clone(), number);
                    importing.await
                }
                None => admin.import_database(database.clone(), file.clone()).await,
            };
            let Err(error) = outcome else {
                return Ok(Effect::Written);
            };

            if error.reason() == Some(Reason::DatabaseExists) {
                // If it was absent, an earlier attempt whose answer was lost has stored it.
                if before == Presence::Absent && perhaps_stored {
                    return Ok(Effect::Written);
                }
                return Ok(Effect::Existing);
            }
            if !retries.can_retry() || !is_transient(&error) {
                return Err(error);
            }

            perhaps_stored |= error.outcome_unknown;
            retries.pause().await;
        }
    }
}

/// Returns whether another attempt may succeed.
fn is_transient(error: &ClientError) -> bool {
    match &error.failure {
        Some(failure) => error.outcome_unknown || !failure.is_permanent(),
        // An error without a failure means that no node has answered.
        None => true,
    }
}

impl Sink<DatabaseFile> for Databases {
    async fn store(&self, files: Vec<(u64, DatabaseFile)>) -> Result<Stored, ClientError> {
        let imports = stream::iter(files).map(|(number, content)| async move {
            let outcome = self.import(&content).await;
            (number, content, outcome)
        });
        let mut outcomes = std::pin::pin!(imports.buffer_unordered(IMPORTS_AT_ONCE));

        let mut stored = Stored::default();
        while let Some((number, content, outcome)) = outcomes.next().await {
            match outcome {
                Err(error) if error.reason() == Some(Reason::DatabaseBusy) => {
                    stored.refuse(number, &content, busy_error(error));
                }
                outcome => stored.record(number, &content, outcome)?,
            }
        }
        Ok(stored)
    }
}

/// Adds advice to the error that somebody else is importing the same database.
fn busy_error(error: ClientError) -> CommandError {
    let hint = ". If no other import is running any more, retry the import after ten seconds";
    CommandError::from(error).map_message(|message| message + hint)
}
