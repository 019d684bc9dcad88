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

use super::keys::is_refused;
use super::path_pattern::PathPattern;
use super::source::{Content, ENTRY_BYTES_MAX, Entry, Sink, Source, Stored};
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
    /// The number of the last migration that the database has had.
    pub(super) migration: u64,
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
    /// The last migration that all of them have had.
    migration: u64,
    /// Paths relative to the directory. The last one is read next.
    paths: Vec<PathBuf>,
    files: u64,
    number: u64,
    /// The SPHiveDB file that is being read, and the dbname and dbfile from its path.
    open: Option<(TokyoCabinet, SqlDatabase)>,
}

impl DatabaseFiles {
    /// Finds the files.
    pub(super) fn open(
        directory: &Path,
        pattern: PathPattern,
        migration: u64,
    ) -> Result<Self, String> {
        let mut paths = Vec::new();
        let mut others = 0;
        // Each folder comes with the real paths of those around it, since links may lead back to
        // these.
        let mut folders = vec![(PathBuf::new(), Vec::new())];
        while let Some((folder, mut around)) = folders.pop() {
            let place = directory.join(&folder);
            let real = fs::canonicalize(&place).map_err(|error| at(&place, error))?;
            if around.contains(&real) {
                continue;
            }
            around.push(real);
            for entry in fs::read_dir(&place).map_err(|error| at(&place, error))? {
                let entry = entry.map_err(|error| at(&place, error))?;
                let path = folder.join(entry.file_name());
                let kind = entry
                    .file_type()
                    .map_err(|error| at(&entry.path(), error))?;
                if kind.is_dir() || kind.is_symlink() && entry.path().is_dir() {
                    folders.push((path, around.clone()));
                } else if pattern.database(path.as_os_str().as_bytes()).is_some() {
                    paths.push(path);
                } else {
                    others += 1;
                }
            }
        }
        if paths.is_empty() {
            let problem = format!(
                "none of {others} files matches the pattern {}",
                pattern.text()
            );
            return Err(at(directory, problem));
        }
        paths.sort_unstable_by(|a, b| b.cmp(a));
        let files = paths.len() as u64;
        Ok(DatabaseFiles {
            directory: directory.to_owned(),
            pattern,
            migration,
            paths,
            files,
            number: 0,
            open: None,
        })
    }

    fn entry(&mut self, content: Result<DatabaseFile, String>) -> Option<Entry<DatabaseFile>> {
        self.number += 1;
        Some(Entry {
            number: self.number,
            content,
        })
    }
}

impl Source for DatabaseFiles {
    type Content = DatabaseFile;

    fn unit(&self) -> &'static str {
        "database"
    }

    fn next(&mut self) -> Result<Option<Entry<DatabaseFile>>, String> {
        loop {
            if let Some((file, named)) = &mut self.open {
                let database = named.clone();
                match file.next() {
                    Ok(Some(Entry { content, .. })) => {
                        let content = content.map(|pair| DatabaseFile {
                            database: SqlDatabase {
                                user: pair.key,
                                ..database
                            },
                            file: pair.value,
                            migration: self.migration,
                        });
                        return Ok(self.entry(content));
                    }
                    Ok(None) => self.open = None,
                    // The rest of this file cannot be read, but the other files can.
                    Err(problem) => {
                        self.open = None;
                        return Ok(self.entry(Err(problem)));
                    }
                }
            }
            let Some(path) = self.paths.pop() else {
                return Ok(None);
            };
            let place = self.directory.join(&path);
            let database = match self.pattern.database(path.as_os_str().as_bytes()) {
                None => continue,
                Some(Ok(database)) => database,
                Some(Err(problem)) => return Ok(self.entry(Err(at(&place, problem)))),
            };
            if !self.pattern.of_tokyo_cabinet {
                let content = sqlite_file::read(&place, ENTRY_BYTES_MAX).map(|file| DatabaseFile {
                    database,
                    file,
                    migration: self.migration,
                });
                return Ok(self.entry(content));
            }
            match TokyoCabinet::open(&place) {
                Ok(file) => self.open = Some((file, database)),
                Err(problem) => return Ok(self.entry(Err(problem))),
            }
        }
    }

    fn progress(&self) -> (u64, Option<u64>) {
        (self.files - self.paths.len() as u64, Some(self.files))
    }
}

/// Stores databases in a cluster.
pub(super) struct Databases {
    client: Client,
}

impl Databases {
    pub(super) fn new(client: Client) -> Self {
        Databases { client }
    }

    /// Stores a database unless it already exists. Returns whether it was stored.
    async fn import(&self, content: &DatabaseFile) -> Result<bool, ClientError> {
        let DatabaseFile {
            database,
            file,
            migration,
        } = content;
        // SQLite treats an empty file as an empty database, and Cirrus treats a missing database as
        // empty. So there is nothing to send.
        if file.is_empty() {
            return Ok(true);
        }
        // Ask first, since this is cheaper than sending a file that is then refused.
        let asking = self
            .client
            .with_timeout(self.client.timeout().min(BUSY_WAIT_MAX));
        let was_absent = match asking.admin().describe_database(database.clone()).await {
            Ok(_) => return Ok(false),
            // If an earlier import did not finish, this one replaces it.
            Err(error)
                if matches!(
                    error.reason(),
                    Some(Reason::DatabaseNotFound | Reason::DatabaseBusy)
                ) =>
            {
                true
            }
            Err(error) if may_pass(&error) => false,
            Err(error) => return Err(error),
        };
        let mut retries = RETRY.start();
        let mut perhaps_stored = false;
        loop {
            match self
                .client
                .admin()
                .import_migrated_database(database.clone(), file.clone(), *migration)
                .await
            {
                Ok(_) => return Ok(true),
                Err(error) if error.reason() == Some(Reason::DatabaseExists) => {
                    return Ok(was_absent && perhaps_stored);
                }
                Err(error) if !retries.can_retry() || !may_pass(&error) => return Err(error),
                Err(error) => perhaps_stored |= error.outcome_unknown,
            }
            retries.pause().await;
        }
    }
}

/// Returns whether another attempt may succeed.
fn may_pass(error: &ClientError) -> bool {
    match &error.failure {
        Some(failure) => error.outcome_unknown || !failure.is_permanent(),
        // An error without a failure means that no node has answered.
        None => true,
    }
}

impl Sink<DatabaseFile> for Databases {
    async fn store(&self, files: Vec<(u64, DatabaseFile)>) -> Result<Stored, ClientError> {
        let import = |(number, content): (u64, DatabaseFile)| async move {
            let answer = self.import(&content).await;
            (number, content, answer)
        };
        let mut answers = std::pin::pin!(
            stream::iter(files)
                .map(import)
                .buffer_unordered(IMPORTS_AT_ONCE)
        );
        let mut stored = Stored::default();
        while let Some((number, content, answer)) = answers.next().await {
            match answer {
                Ok(true) => stored.stored += 1,
                Ok(false) => stored.existing += 1,
                Err(error) if is_refused(&error) => stored.refuse(number, &content, error),
                Err(error) if error.reason() == Some(Reason::DatabaseBusy) => {
                    let hint =
                        ". If nobody does that any more, repeat the import after ten seconds";
                    stored.refuse(
                        number,
                        &content,
                        CommandError::from(error).map_message(|message| message + hint),
                    );
                }
                Err(error) => return Err(error),
            }
        }
        Ok(stored)
    }
}
