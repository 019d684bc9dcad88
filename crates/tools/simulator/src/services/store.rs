//! An object store in memory, which can fail, hang, and go back in time.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cirrus_archive::Stores;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result,
};
use parking_lot::Mutex;

use super::{Health, Outage};
use crate::time;

/// After one of this many writes, the state is kept as the one to which the store may go back.
const KEEP_EVERY: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct Bucket {
    pub(super) health: Health,
    files: Mutex<Arc<InMemory>>,
    earlier: Mutex<Option<InMemory>>,
    has_gone_back: AtomicBool,
    request_count: AtomicU64,
}

impl Bucket {
    /// Returns the store as the nodes see it.
    pub(crate) fn stores(self: &Arc<Self>) -> Stores {
        Stores::simulated(Arc::new(Access(self.clone())))
    }

    /// Returns another bucket, with the files that would be left if the cluster were lost now.
    pub(crate) fn snapshot(&self) -> Arc<Bucket> {
        Arc::new(Bucket {
            files: Mutex::new(Arc::new(self.files().fork())),
            ..Bucket::default()
        })
    }

    /// Returns a store with the same files that neither fails nor takes time.
    pub(crate) fn direct_stores(&self) -> Stores {
        Stores::simulated(self.files())
    }

    /// Replaces the present outage.
    pub(crate) fn fail(&self, outage: Outage, lasts: Duration) {
        self.health.set(Some((outage, time::now() + lasts)));
    }

    pub(crate) fn request_count(&self) -> u64 {
        self.request_count.load(Ordering::Relaxed)
    }

    pub(crate) fn has_gone_back(&self) -> bool {
        self.has_gone_back.load(Ordering::Relaxed)
    }

    /// Returns whether there is an earlier state.
    pub(super) fn go_back(&self) -> bool {
        let Some(earlier) = self.earlier.lock().take() else {
            return false;
        };
        *self.files.lock() = Arc::new(earlier);
        self.has_gone_back.store(true, Ordering::Relaxed);
        true
    }

    fn files(&self) -> Arc<InMemory> {
        self.files.lock().clone()
    }

    async fn serve<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.request_count.fetch_add(1, Ordering::Relaxed);
        self.health
            .serve(request)
            .await
            .unwrap_or_else(|| Err(failed("it fails on purpose")))
    }
}

fn failed(problem: &str) -> Error {
    Error::Generic {
        store: "simulated",
        source: problem.into(),
    }
}

#[derive(Debug)]
struct Access(Arc<Bucket>);

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated")
    }
}

#[async_trait]
impl ObjectStore for Access {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let write = async {
            let written = self.0.files().put_opts(location, payload, options).await;
            if rand::random_ratio(1, KEEP_EVERY) {
                *self.0.earlier.lock() = Some(self.0.files().fork());
            }
            written
        };
        self.0.serve(write).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.0
            .serve(async { self.0.files().get_opts(location, options).await })
            .await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.0.clone();
        let delete = move |location: Path| {
            let bucket = bucket.clone();
            async move {
                bucket
                    .serve(async { bucket.files().delete(&location).await })
                    .await
                    .map(|()| location)
            }
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let bucket = self.0.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            bucket
                .serve(async { Ok(bucket.files().list(prefix.as_ref())) })
                .await
        };
        stream::once(listing).try_flatten().boxed()
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Err(failed("the archive needs no uploads in parts"))
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(failed("the archive needs no listings of folders"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failed("the archive needs no copies"))
    }
}
