//! Tests of what an old archive costs, in a store that counts and refuses requests.
#![allow(clippy::unwrap_used)]

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cirrus_proto::v1::Retention;
use cirrus_proto::v1::retention::Rule;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::tests::{back_up, cursor, segment};
use crate::{Archive, ArchivedLog, Stores};

const SEGMENT_COUNT: u64 = 6000;
/// At this speed, a listing of all segments takes ten minutes, and a page less than two.
const TIME_PER_NAME: Duration = Duration::from_millis(100);

/// Lists in order, and slowly.
#[derive(Debug, Default)]
struct SlowStore {
    files: InMemory,
    listed_count: Arc<AtomicUsize>,
    /// Each listing fails after this many names. 0: never.
    fails_after: AtomicUsize,
}

impl SlowStore {
    fn slowly(
        &self,
        names: BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let listed_count = self.listed_count.clone();
        let fails_after = self.fails_after.load(Ordering::Relaxed);
        let send = move |(position, name)| {
            listed_count.fetch_add(1, Ordering::Relaxed);
            async move {
                tokio::time::sleep(TIME_PER_NAME).await;
                if fails_after > 0 && position == fails_after {
                    let source = "it fails on purpose".into();
                    return Err(Error::Generic {
                        store: "slow",
                        source,
                    });
                }
                name
            }
        };
        names.enumerate().then(send).boxed()
    }

    /// Returns how many names were listed since the last call.
    fn take_listed_count(&self) -> usize {
        self.listed_count.swap(0, Ordering::Relaxed)
    }
}

impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("slow")
    }
}

#[async_trait]
impl ObjectStore for SlowStore {
    async fn put_opts(&self, path: &Path, file: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.files.put_opts(path, file, how).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.files.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.files.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.files.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.slowly(self.files.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.slowly(self.files.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(from, to, options).await
    }
}

/// Returns an archive with one entry in each segment. Its first two backups are near the log's
/// beginning, and the third is at its end.
async fn old_archive() -> (Arc<SlowStore>, Archive) {
    let store = Arc::new(SlowStore::default());
    let stores = Stores::simulated(store.clone());
    let archive = stores.open("s3://bucket/old").await.unwrap();
    archive.begin(&Default::default()).await.unwrap();
    for index in 0..SEGMENT_COUNT {
        let written = archive.write_segment(segment(index, index + 1)).await;
        written.unwrap();
    }
    back_up(&archive, 1, (5, 10), false).await;
    back_up(&archive, 2, (20, 30), false).await;
    back_up(&archive, 3, (SEGMENT_COUNT - 5, SEGMENT_COUNT), false).await;
    store.take_listed_count();
    (store, archive)
}

#[tokio::test(start_paused = true)]
async fn the_work_on_an_archive_does_not_grow_with_its_age() {
    let (store, archive) = old_archive().await;

    let newest = archive.segments_after(1, SEGMENT_COUNT - 2).await.unwrap();
    assert_eq!((newest.len(), store.take_listed_count()), (2, 2));

    let manifest = archive.manifest(3).await.unwrap();
    let audit = archive.restorable(&[manifest]).await.unwrap();
    assert_eq!((audit.spans.len(), audit.interruption), (1, None));
    assert!(store.take_listed_count() < 20);

    let mut log = ArchivedLog::new(archive.clone());
    let oldest = log.read(&cursor(10), 0).await.unwrap().unwrap();
    assert_eq!(oldest.entries[0].index, 11);
    assert_eq!(store.take_listed_count(), 1000);

    let rule = Some(Rule::Backups(2));
    let pruned = archive.prune(Retention { rule }, false).await.unwrap();
    assert_eq!((pruned.backups, pruned.files), (vec![1], 21));
    assert!(store.take_listed_count() < 3100, "one page for each use");
}

#[tokio::test(start_paused = true)]
async fn a_listing_outlasts_any_timeout_and_continues_after_failures() {
    let (store, archive) = old_archive().await;
    store.fails_after.store(1200, Ordering::Relaxed);
    assert!(archive.segments_after(1, 0).await.is_err());

    let segments = archive.with_retries().segments_after(1, 0).await.unwrap();
    let last_indexes = segments.iter().map(|segment| segment.last_index);
    assert!(last_indexes.eq(1..=SEGMENT_COUNT));
}
