//! Reads, writes, lists and deletes the files at one URL.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::internal::v1::{ArchiveEnd, ArchiveMarker};
use cirrus_proto::{Failure, Reason, refused, with_causes};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    GetResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion,
};
use prost::Message;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::hedging::Hedging;
use crate::location::{self, Location};
use crate::{directory, format};

pub(crate) const MARKER: &str = "ARCHIVE";
const END: &str = "END";
const SUCCESSOR: &str = "after-recovery";
/// Google Cloud Storage and R2 allow one write a second to one name.
const REWRITE_PAUSE: Duration = Duration::from_secs(1);
/// Time limit for one operation. A network file system may otherwise never answer.
const OPERATION_BOUND: Duration = Duration::from_secs(120);
/// Limits the operations of a process. This leaves most threads for blocking work to others.
static PERMITS: Semaphore = Semaphore::const_new(128);
/// The same for [retired places](Archive::retired).
static RETIRED_PERMITS: Semaphore = Semaphore::const_new(16);
/// Maximum number of files that one operation deletes.
const DELETED_AT_ONCE: usize = 1000;
/// A listing reads this many names in one operation, as S3 does in one request.
const PAGE_FILES: usize = 1000;
/// Nodes repeat their work by themselves, and people want to see the reason for a failure soon.
const NO_RETRIES: RetryPolicy = RetryPolicy::fixed(Duration::ZERO).with_attempts_max(1);
/// These pauses add up to between 10 and 20 seconds.
const RETRIES: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(100), Duration::from_secs(2))
        .with_jitter()
        .with_attempts_max(15);
/// A store may answer with a whole page. The cause of an error comes after the request's URL.
const PROBLEM_CHARS_MAX: usize = 1000;
/// Without credentials in the environment, `object_store` asks a cloud's instance for them, at this
/// address.
const INSTANCE_METADATA_ADDRESS: &str = "169.254.169.254";

/// The files at one URL. Clones share their connections.
///
/// All methods fail with ARCHIVE_UNAVAILABLE if the store cannot be used, and with ARCHIVE_DAMAGED
/// if a file is damaged, or is missing although it is needed.
///
/// A proxy without a backend and a share that is not mounted claim that every file is missing. So
/// once a handle or its clone has read the [marker](Self::marker), it only believes in a missing
/// file or an empty folder if the marker is still there, and a second look finds nothing either.
#[derive(Clone)]
pub struct Archive {
    url: Arc<str>,
    store: Arc<dyn ObjectStore>,
    root: Path,
    is_directory: bool,
    /// For reads, listings and deletions.
    retry: RetryPolicy,
    permits: &'static Semaphore,
    /// Until this is set, the place may be new, and so rightly be empty.
    has_seen_marker: Arc<AtomicBool>,
    hedging: Arc<Hedging>,
    /// When the last write of the file END to a bucket has ended.
    end_written_at: Arc<Mutex<Option<Instant>>>,
    level: Option<CurrentLevel>,
}

/// Returns the feature level of the cluster that writes or restores the data.
type CurrentLevel = Arc<dyn Fn() -> ClusterLevel + Send + Sync>;

/// Where archives are. By default, a URL says so itself.
#[derive(Clone, Default)]
pub struct Stores {
    simulated: Option<Arc<dyn ObjectStore>>,
    level: Option<CurrentLevel>,
}

impl Stores {
    /// Makes every URL lead into one store. This is for the simulator.
    pub fn simulated(store: Arc<dyn ObjectStore>) -> Stores {
        Stores {
            simulated: Some(store),
            level: None,
        }
    }

    /// Has the archives write the format that goes with a cluster's feature level at that time, and
    /// refuse to read that of a higher level.
    #[must_use]
    pub fn at_level(self, level: impl Fn() -> ClusterLevel + Send + Sync + 'static) -> Stores {
        Stores {
            level: Some(Arc::new(level)),
            ..self
        }
    }

    /// Prepares access to a URL, which need not exist yet. Fails with INVALID_FIELD if it is
    /// malformed.
    pub async fn open(&self, url: &str) -> Result<Archive, Failure> {
        let url: Arc<str> = location::normal_url(url)?.into();
        let Location { store, root } = match self.simulated.clone() {
            Some(store) => Location {
                store,
                root: Path::from(&*url),
            },
            None => {
                let url = url.clone();
                let opening = threads::spawn_blocking(move || location::open(&url));
                opening.await??
            }
        };
        Ok(Archive {
            is_directory: self.simulated.is_none() && url.starts_with('/'),
            url,
            store,
            root,
            retry: NO_RETRIES,
            permits: &PERMITS,
            has_seen_marker: Arc::default(),
            hedging: Arc::default(),
            end_written_at: Arc::default(),
            level: self.level.clone(),
        })
    }
}

/// A file in a listing.
pub(crate) struct Listed {
    /// Its path below the archive's URL.
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

/// The rest of a listing, which the store sends as it is read.
type Unlisted = BoxStream<'static, object_store::Result<ObjectMeta>>;

/// A part of a listing.
struct Page {
    /// Fewer than [`PAGE_FILES`] only at the end of the listing.
    files: Vec<ObjectMeta>,
    rest: Unlisted,
}

/// One version of the file END, for [`Archive::replace_end`].
pub struct VersionedEnd {
    /// Empty if the file is missing or damaged.
    pub end: ArchiveEnd,
    precondition: Precondition,
}

/// A file as it was read.
pub(crate) struct Fetched {
    pub(crate) size_bytes: u64,
    /// `None` if the file is too large to be one of ours.
    pub(crate) contents: Option<Bytes>,
    version: UpdateVersion,
}

/// What a compare-and-swap expects to find.
pub(crate) enum Precondition {
    Absent,
    Unchanged(Fetched),
}

/// The outcome of a compare-and-swap.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum Swap {
    /// The file was written.
    Done,
    /// Another writer has changed the file, or is about to.
    Conflict,
}

impl Archive {
    /// Like [`Stores::open`], in the store that the URL names.
    pub async fn open(url: &str) -> Result<Archive, Failure> {
        Stores::default().open(url).await
    }

    /// Returns a handle that repeats each failed read, listing and deletion for 10 to 20 seconds.
    /// That is for work with thousands of requests, of which a store will refuse some.
    #[must_use]
    pub fn with_retries(&self) -> Archive {
        Archive {
            retry: RETRIES,
            ..self.clone()
        }
    }

    /// Returns a handle for a place that gets no more backups, and may be gone for good. Its
    /// operations can hang without holding up those of other handles.
    #[must_use]
    pub fn retired(&self) -> Archive {
        Archive {
            permits: &RETIRED_PERMITS,
            ..self.clone()
        }
    }

    /// Returns the place at which the backups go on after a recovery. That is a folder inside this
    /// archive, since the nodes may have neither the rights nor the mount for any other place.
    #[must_use]
    pub fn successor(&self) -> Archive {
        Archive {
            url: format!("{}/{SUCCESSOR}", self.url).into(),
            root: self.path(SUCCESSOR),
            has_seen_marker: Arc::default(),
            end_written_at: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the URL in its normal form.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns whose archive this is; `None` if the place is unused.
    pub async fn marker(&self) -> Result<Option<ArchiveMarker>, Failure> {
        let marker = self.read_if_present::<ArchiveMarker>(MARKER).await?;
        if marker.is_some() {
            self.has_seen_marker.store(true, Ordering::Relaxed);
        }
        Ok(marker)
    }

    fn expects_marker(&self) -> bool {
        self.has_seen_marker.load(Ordering::Relaxed)
    }

    /// Fails with ARCHIVE_UNAVAILABLE if the store does not show the marker.
    async fn check_shows_marker(&self) -> Result<(), Failure> {
        match self.fetch_once(MARKER).await? {
            Some(_) => Ok(()),
            None => Err(self.unavailable(&format!(
                "the backups seem to have vanished: their marker file {MARKER} is gone. Check the \
                 object store or, for a directory, check its mount"
            ))),
        }
    }

    /// Like [`Archive::marker`], but fails with INVALID_FIELD if the place is unused.
    pub async fn required_marker(&self) -> Result<ArchiveMarker, Failure> {
        let missing = || {
            Failure::invalid_field(
                "url",
                format!(
                    "{} has no backups (the file {MARKER} is missing); check the path or URL",
                    self.url
                ),
            )
        };
        self.marker().await?.ok_or_else(missing)
    }

    /// Begins an archive. Fails with INVALID_FIELD if the place contains other files.
    pub async fn begin(&self, marker: &ArchiveMarker) -> Result<(), Failure> {
        // The consoles of object stores make a folder by storing an empty object.
        let mut files = self
            .store
            .list(Some(&self.root))
            .try_filter(|file| std::future::ready(file.size > 0));
        if let Some(file) = self.bounded(async move { files.try_next().await }).await? {
            let problem = format!(
                "{} is neither empty nor an archive: it contains {}; choose an empty location for \
                 backups",
                self.url, file.location
            );
            return Err(Failure::invalid_field("url", problem));
        }
        self.write(MARKER, marker.clone()).await.map(drop)
    }

    /// Checks that this process sees the archive with this id. Otherwise, a node whose share is not
    /// mounted would fill its own disk.
    pub async fn check_is(&self, archive_id: u64) -> Result<(), Failure> {
        let marker = self.marker().await?;
        if marker.is_some_and(|marker| marker.archive_id == archive_id) {
            return Ok(());
        }
        Err(self.not_found())
    }

    /// Returns the failure for a place that should be this cluster's archive, and is not.
    pub fn not_found(&self) -> Failure {
        let text = format!(
            "this cluster's backups are not at {}, which lacks this cluster's file {MARKER}. All \
             nodes must share the backup directory: check its mount. If the backups were really \
             deleted, run `cirrus backup create --full`",
            self.url
        );
        Failure::new(Reason::ArchiveUnavailable, text)
    }

    /// Returns how far the log is archived; `None` before the first entries are.
    pub async fn end(&self) -> Result<Option<ArchiveEnd>, Failure> {
        self.read_if_present(END).await
    }

    /// Like [`Archive::end`], for an archive that has a backup.
    pub async fn required_end(&self) -> Result<ArchiveEnd, Failure> {
        self.read(END).await
    }

    /// Reads the file END in order to replace it, even if it is damaged. Waits first until the
    /// store allows another write of that file.
    pub async fn versioned_end(&self) -> Result<VersionedEnd, Failure> {
        let written_at = *self.end_written_at.lock().await;
        if let Some(written_at) = written_at {
            tokio::time::sleep_until(written_at + REWRITE_PAUSE).await;
        }

        let (end, precondition) = self.read_for_swap(END).await?;
        Ok(VersionedEnd {
            end: end.unwrap_or_default(),
            precondition,
        })
    }

    /// Records how far the log is archived, unless the file has changed since `expected` was read.
    /// A deposed leader may still be at work for a while, and its late write must not replace what
    /// it has never seen.
    pub async fn replace_end(
        &self,
        expected: VersionedEnd,
        end: ArchiveEnd,
    ) -> Result<Swap, Failure> {
        let outcome = self.compare_and_swap(END, expected.precondition, end).await;
        if !self.is_directory {
            *self.end_written_at.lock().await = Some(Instant::now());
        }
        outcome
    }

    pub(crate) fn damaged(&self, name: &str, problem: impl std::fmt::Display) -> Failure {
        Failure::new(
            Reason::ArchiveDamaged,
            format!("{}/{name} {problem}", self.url),
        )
        .with("file", name)
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(Path::from(name).parts()).collect()
    }

    /// Runs an operation on the store, within the limits on its time and on the number of
    /// operations at once.
    async fn bounded<T: Send + 'static>(
        &self,
        operation: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Failure> {
        let running = async {
            // An operation on a mount that hangs blocks a thread, even after its caller has given
            // up. So it runs in a task, which keeps the permit until then.
            let permit = self.permits.acquire().await;
            let task = tokio::spawn(async move {
                let outcome = operation.await;
                drop(permit);
                outcome
            });
            task.await?
        };

        let problem = match tokio::time::timeout(OPERATION_BOUND, running).await {
            Ok(Ok(outcome)) => return Ok(outcome),
            Ok(Err(error)) => {
                let text = with_causes(&error).replace(char::is_control, " ");
                format!("{text:.PROBLEM_CHARS_MAX$}")
            }
            Err(_) => format!(
                "timed out after {} s; check that the backup store is reachable",
                OPERATION_BOUND.as_secs()
            ),
        };
        Err(self.unavailable(&problem))
    }

    /// Like [`Self::bounded`], for a request that may reach the store twice. A bucket that does not
    /// answer soon gets the request again. In a directory, that would only block another thread.
    async fn hedged<T: Send + 'static, F>(
        &self,
        upload_bytes: usize,
        mut request: impl FnMut(Arc<dyn ObjectStore>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let mut attempt = || self.bounded(request(self.store.clone()));
        if self.is_directory {
            return attempt().await;
        }
        self.hedging.run(upload_bytes, attempt).await
    }

    /// Repeats an operation while the store fails, if this handle [retries](Self::with_retries).
    async fn retrying<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        operation: impl FnMut() -> F,
    ) -> Result<T, Failure> {
        let is_outage = |failure: &Failure| failure.reason == Reason::ArchiveUnavailable;
        self.retry.start().run(operation, is_outage).await
    }

    /// Returns the failure for an operation that the store did not carry out.
    fn unavailable(&self, problem: &str) -> Failure {
        let hint = if problem.contains(INSTANCE_METADATA_ADDRESS) {
            "found no credentials: set AWS_ACCESS_KEY_ID or the like (docs/operations/backups.md). "
        } else {
            ""
        };
        let text = format!("{}: {hint}{problem}", self.url);

        // The long delay makes clients report this instead of trying again.
        Failure::new(Reason::ArchiveUnavailable, text).retry_after(Duration::from_secs(5))
    }

    /// Writes a file, and returns its size.
    pub(crate) async fn write(
        &self,
        name: &str,
        message: impl Message + 'static,
    ) -> Result<u64, Failure> {
        let file = self.encode(name, message).await?;
        self.write_encoded(name, file).await
    }

    async fn encode(&self, name: &str, message: impl Message + 'static) -> Result<Bytes, Failure> {
        let name = name.to_owned();
        let level = match &self.level {
            Some(current_level) => current_level(),
            None => ClusterLevel::Unknown,
        };
        threads::spawn_blocking(move || format::encode_at_level(&name, &message, level))
            .await
            .map_err(Failure::internal)
    }

    pub(crate) async fn write_encoded(&self, name: &str, file: Bytes) -> Result<u64, Failure> {
        let bytes = file.len() as u64;
        // Only the marker's write may create the directory.
        if self.is_directory && name != MARKER {
            let name = name.to_owned();
            self.in_directory(move |path| directory::write(path, &name, &file))
                .await?;
        } else {
            self.hedged(file.len(), |store| {
                let path = self.path(name);
                let file = file.clone();
                async move { store.put(&path, file.into()).await }
            })
            .await?;
        }
        Ok(bytes)
    }

    /// Returns a file's message, unless it is missing or damaged, and the precondition for
    /// replacing just this version.
    pub(crate) async fn read_for_swap<M: Message + Default + 'static>(
        &self,
        name: &str,
    ) -> Result<(Option<M>, Precondition), Failure> {
        let Some(file) = self.fetch(name).await? else {
            return Ok((None, Precondition::Absent));
        };
        let message = match self.decode(name, &file).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => None,
            other => Some(other?),
        };
        Ok((message, Precondition::Unchanged(file)))
    }

    /// Writes a file if it still meets the precondition.
    pub(crate) async fn compare_and_swap(
        &self,
        name: &str,
        precondition: Precondition,
        message: impl Message + 'static,
    ) -> Result<Swap, Failure> {
        let file = self.encode(name, message).await?;
        if self.is_directory {
            let name = name.to_owned();
            return self
                .in_directory(move |path| {
                    directory::compare_and_swap(path, &name, &precondition, &file)
                })
                .await;
        }

        let mode = match precondition {
            Precondition::Absent => PutMode::Create,
            Precondition::Unchanged(expected) => PutMode::Update(expected.version),
        };
        let mut was_sent = false;
        self.hedged(file.len(), |store| {
            let is_repeated = std::mem::replace(&mut was_sent, true);
            let path = self.path(name);
            let file = file.clone();
            let writing =
                put_conditionally(store.clone(), path.clone(), file.clone(), mode.clone());
            async move {
                let outcome = writing.await?;
                // The first attempt may have arrived, and be the cause of the conflict.
                if is_repeated
                    && outcome == Swap::Conflict
                    && store.get(&path).await?.bytes().await? == file
                {
                    return Ok(Swap::Done);
                }
                Ok(outcome)
            }
        })
        .await
    }

    /// Runs blocking work with the path of an archive that is a directory.
    async fn in_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&str) -> Result<T, String> + Send + 'static,
    ) -> Result<T, Failure> {
        let path = self.url.clone();
        self.bounded(async move {
            let outcome = threads::spawn_blocking(move || work(&path)).await?;
            outcome.map_err(|problem| object_store::Error::Generic {
                store: "directory",
                source: problem.into(),
            })
        })
        .await
    }

    pub(crate) async fn read<M: Message + Default + 'static>(
        &self,
        name: &str,
    ) -> Result<M, Failure> {
        self.read_if_present(name).await?.ok_or_else(|| {
            self.damaged(
                name,
                "is missing; use another backup, or create a new full backup",
            )
        })
    }

    pub(crate) async fn read_if_present<M: Message + Default + 'static>(
        &self,
        name: &str,
    ) -> Result<Option<M>, Failure> {
        let Some(file) = self.fetch(name).await? else {
            return Ok(None);
        };
        self.decode(name, &file).await.map(Some)
    }

    /// Reads a file without decoding it. Returns `None` if it is missing.
    async fn fetch(&self, name: &str) -> Result<Option<Fetched>, Failure> {
        let found = self.retrying(|| self.fetch_once(name)).await?;
        if found.is_some() || name == MARKER || !self.expects_marker() {
            return Ok(found);
        }

        // The store may have come back between the first look and the check.
        self.retrying(|| self.check_shows_marker()).await?;
        self.retrying(|| self.fetch_once(name)).await
    }

    async fn fetch_once(&self, name: &str) -> Result<Option<Fetched>, Failure> {
        // All shards wait for these two small files, so a stalled body is repeated, too.
        if name == MARKER || name == END {
            let request = self.hedged(0, |store| {
                let path = self.path(name);
                async move { download(if_found(store.get(&path).await)?).await }
            });
            return request.await;
        }

        let request = self.hedged(0, |store| {
            let path = self.path(name);
            async move { if_found(store.get(&path).await) }
        });
        self.bounded(download(request.await?)).await
    }

    /// Returns the size of a file that is needed.
    pub(crate) async fn size_of(&self, name: &str) -> Result<u64, Failure> {
        let store = self.store.clone();
        let path = self.path(name);
        let request = self.bounded(async move { if_found(store.head(&path).await) });
        let size_bytes = match request.await? {
            Some(found) => found.size,
            // A fetch tells a lost file from a store that is away.
            None => match self.fetch(name).await? {
                Some(file) => file.size_bytes,
                None => {
                    return Err(self.damaged(
                        name,
                        "is missing; use another backup, or create a new full backup",
                    ));
                }
            },
        };

        format::check_size(size_bytes as usize).map_err(|problem| self.damaged(name, problem))?;
        Ok(size_bytes)
    }

    /// Reads parts of a file, which must lie within it.
    pub(crate) async fn fetch_ranges(
        &self,
        name: &str,
        ranges: Vec<Range<u64>>,
    ) -> Result<Vec<Bytes>, Failure> {
        let store = self.store.clone();
        let path = self.path(name);
        self.bounded(async move { store.get_ranges(&path, &ranges).await })
            .await
    }

    async fn decode<M: Message + Default + 'static>(
        &self,
        name: &str,
        file: &Fetched,
    ) -> Result<M, Failure> {
        let Some(contents) = file.contents.clone() else {
            let problem = format!(
                "has {} bytes, above the limit of {}; use another backup, or create a new full \
                 backup",
                file.size_bytes,
                format::FILE_BYTES_MAX
            );
            return Err(self.damaged(name, problem));
        };

        if let Some(current_level) = &self.level {
            format::check_level(&contents, current_level())?;
        }

        let file_name = name.to_owned();
        let decoded =
            threads::spawn_blocking(move || format::decode(&file_name, &contents)).await?;
        decoded.map_err(|unreadable| match unreadable {
            format::Unreadable::Damaged(problem) => self.damaged(name, problem),
            // Damage would be skipped, or repaired by writing over the file.
            newer @ format::Unreadable::Newer { .. } => {
                let text = format!("{}/{name} {}", self.url, String::from(newer));
                refused(text)
            }
        })
    }

    /// Returns the files in a folder and below it, sorted by name.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Listed>, Failure> {
        self.list_part(folder, None, |_| false).await
    }

    /// Like [`Self::list`], but skips the names up to `after`, and may stop once `is_enough`
    /// accepts the first files. It only stops if the store lists in the order of the names, as S3
    /// does, and a directory does not.
    ///
    /// Each page has a time limit of its own, so a listing may have any length.
    pub(crate) async fn list_part(
        &self,
        folder: &str,
        after: Option<&str>,
        is_enough: impl Fn(&[Listed]) -> bool,
    ) -> Result<Vec<Listed>, Failure> {
        let start = after.map(|name| self.path(name));
        let mut last_path = start.clone();
        let mut unlisted = self.begin_listing(folder, start.as_ref());
        let mut is_in_order = !self.is_directory;
        let mut retries = self.retry.start();
        let mut doubts_emptiness = self.expects_marker();
        let mut files = Vec::new();
        loop {
            let page = match self.next_page(unlisted).await {
                Ok(page) => page,
                Err(failure) if !retries.can_retry() => return Err(failure),
                Err(_) => {
                    retries.pause().await;
                    // Only a listing in order can continue after its last name.
                    if !is_in_order {
                        files.clear();
                        last_path.clone_from(&start);
                    }
                    unlisted = self.begin_listing(folder, last_path.as_ref());
                    continue;
                }
            };

            if doubts_emptiness && files.is_empty() && page.files.is_empty() {
                self.retrying(|| self.check_shows_marker()).await?;
                doubts_emptiness = false;
                unlisted = self.begin_listing(folder, start.as_ref());
                continue;
            }

            let is_last_page = page.files.len() < PAGE_FILES;
            for file in page.files {
                is_in_order &= last_path.as_ref() < Some(&file.location);
                files.push(self.listed(&file));
                last_path = Some(file.location);
            }
            if is_last_page || (is_in_order && is_enough(&files)) {
                break;
            }
            if is_in_order {
                retries.reset();
            }
            unlisted = page.rest;
        }

        files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(files)
    }

    fn begin_listing(&self, folder: &str, after: Option<&Path>) -> Unlisted {
        let folder = self.path(folder);
        match after {
            Some(after) => self.store.list_with_offset(Some(&folder), after),
            None => self.store.list(Some(&folder)),
        }
    }

    async fn next_page(&self, mut rest: Unlisted) -> Result<Page, Failure> {
        self.bounded(async move {
            let files = rest.by_ref().take(PAGE_FILES).try_collect().await?;
            Ok(Page { files, rest })
        })
        .await
    }

    fn listed(&self, file: &ObjectMeta) -> Listed {
        let relative_path: Path = match file.location.prefix_match(&self.root) {
            Some(parts) => parts.collect(),
            None => Path::default(),
        };
        Listed {
            name: relative_path.to_string(),
            bytes: file.size,
        }
    }

    /// Deletes files. Those that are gone already count as deleted.
    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), Failure> {
        for batch in names.chunks(DELETED_AT_ONCE) {
            self.retrying(|| self.delete_batch(batch)).await?;
        }
        Ok(())
    }

    async fn delete_batch(&self, names: &[String]) -> Result<(), Failure> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let deleted = self
            .store
            .delete_stream(futures::stream::iter(paths).boxed())
            .map(|outcome| if_found(outcome).map(drop));
        self.bounded(deleted.try_collect::<()>()).await
    }
}

/// Reads the body of a file that was found, unless that is too large.
async fn download(found: Option<GetResult>) -> object_store::Result<Option<Fetched>> {
    let Some(found) = found else {
        return Ok(None);
    };
    let version = UpdateVersion {
        e_tag: found.meta.e_tag.clone(),
        version: found.meta.version.clone(),
    };
    let size_bytes = found.meta.size;

    let mut contents = None;
    if size_bytes <= format::FILE_BYTES_MAX as u64 {
        contents = Some(found.bytes().await?);
    }
    Ok(Some(Fetched {
        size_bytes,
        contents,
        version,
    }))
}

/// Writes an object if it meets the mode's precondition.
async fn put_conditionally(
    store: Arc<dyn ObjectStore>,
    path: Path,
    file: Bytes,
    mode: PutMode,
) -> object_store::Result<Swap> {
    let outcome = store
        .put_opts(&path, file.clone().into(), mode.into())
        .await;
    match outcome {
        Ok(_) => Ok(Swap::Done),
        Err(
            object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. },
        ) => Ok(Swap::Conflict),
        // The operator has set AWS_CONDITIONAL_PUT=disabled.
        Err(object_store::Error::NotImplemented { .. }) => {
            store.put(&path, file.into()).await.map(|_| Swap::Done)
        }
        Err(error) => {
            let cause = with_causes(&error);
            let source =
                format!("a conditional write failed (docs/operations/backups.md): {cause}").into();
            Err(object_store::Error::Generic {
                store: "store",
                source,
            })
        }
    }
}

/// Turns the error for a missing file into `None`.
fn if_found<T>(outcome: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match outcome {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    }
}
