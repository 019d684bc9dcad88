//! Loads the copies of users' data, on all nodes at once.
//!
//! No two chunks have the same key, so any node may load any of them, in any order. The catalog's
//! leader hands them out. Each node reads its chunks from the archive, and sends the pairs to the
//! shards that have their slots now. A node takes the next chunk only when the shards have
//! committed an earlier one, so the rate follows the machines.

use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, base_of};
use cirrus_kv::tables;
use cirrus_proto::internal::v1::{
    Base, Chunk, LoadChunk, Manifest, StoredRestore, execute_request,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::Recipient;
use futures::StreamExt as _;
use tokio::time::Instant;

use super::ClusterRestore;
use super::archive_keys::ArchiveKeys;
use super::attempt::Attempt;
use super::loader::Loader;
use super::plan::{RestorePlan, open_archive_of};

/// Each takes about 12 MiB of memory.
pub(super) const CHUNKS_PER_NODE: usize = 4;
/// This is longer than a node waits for the store.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that has failed gets no chunk for this long.
const EXCLUSION: Duration = Duration::from_secs(120);

/// An archive that is open for one restore.
pub(super) struct Source {
    job_id: u64,
    archive: Archive,
    pub(super) keys: ArchiveKeys,
}

/// Whether a chunk has users' data, and nothing else that a restore needs.
pub(super) fn has_user_data(chunk: &Chunk) -> bool {
    tables::user_data(chunk.table()).is_some()
}

/// Returns the requests for all chunks with users' data, without their tokens. The order is the
/// same for every attempt, since the stored progress counts the chunks.
pub(super) fn chunks_of(manifest: &Manifest) -> Vec<LoadChunk> {
    let mut numbered = Vec::new();
    for shard in &manifest.shards {
        let (mut base, start) = base_of(shard);
        let chunks = std::mem::take(&mut base.chunks);
        let description = Base {
            backup_number: base.backup_number,
            start: Some(start),
            ..Base::default()
        };

        for (position, chunk) in chunks.into_iter().filter(has_user_data).enumerate() {
            let request = LoadChunk {
                restore_token: 0,
                base: Some(description.clone()),
                chunk: Some(chunk),
            };
            numbered.push((position, request));
        }
    }

    // The old shards take turns, so that all new shards have work.
    numbered.sort_by_key(|(position, _)| *position);
    numbered.into_iter().map(|(_, request)| request).collect()
}

/// Returns the size of a request's chunk.
pub(super) fn bytes_of(request: &LoadChunk) -> u64 {
    request.chunk.as_ref().map_or(0, |chunk| chunk.bytes)
}

/// Both ends of the requests that load a chunk.
impl ClusterRestore {
    /// Returns a restore's archive with its keys, and opens it on first use.
    pub(super) async fn source_of(&self, job: &StoredRestore) -> Result<Arc<Source>, Failure> {
        let mut known = self.source.lock().await;
        if let Some(source) = known.as_ref().filter(|source| source.job_id == job.job_id) {
            return Ok(source.clone());
        }

        let archive = open_archive_of(&self.stores, job).await?;
        let request = job.request.clone().unwrap_or_default();
        let keys = self.keys_of(&archive, &request.key_ring_url).await?;
        let source = Arc::new(Source {
            job_id: job.job_id,
            archive,
            keys,
        });
        *known = Some(source.clone());
        Ok(source)
    }

    /// Drops the old cluster's keys. If they are being opened just now, the next call drops them.
    pub(super) fn forget_archive(&self) {
        if let Ok(mut source) = self.source.try_lock() {
            *source = None;
        }
    }

    /// Loads the chunks that earlier attempts have not, and notes the progress.
    pub(super) async fn load_on_all_nodes(
        &self,
        plan: &RestorePlan,
        attempt: &Attempt<'_>,
    ) -> Result<(), Failure> {
        let restore_token = attempt.token().await;
        let loaded_count = attempt.job().loaded_chunk_count as usize;
        let remaining = chunks_of(&plan.manifest).into_iter().skip(loaded_count);
        let load = |(turn, request): (usize, LoadChunk)| async move {
            let request = LoadChunk {
                restore_token,
                ..request
            };
            self.load_on_some_node(turn, &request).await?;
            Ok::<u64, Failure>(bytes_of(&request))
        };

        // The outcomes come in order, so the count says exactly which chunks are loaded.
        let at_once = CHUNKS_PER_NODE * self.path.cluster.members().len().max(1);
        let mut outcomes = futures::stream::iter(remaining.enumerate())
            .map(load)
            .buffered(at_once);
        while let Some(outcome) = outcomes.next().await {
            let bytes = outcome?;
            attempt.note_progress(|job| {
                job.loaded_chunk_count += 1;
                job.read_bytes += bytes;
            });
        }
        Ok(())
    }

    /// Loads a chunk on the node whose turn it is. If another node fails, this one loads the chunk,
    /// so only its own failure ends the attempt.
    async fn load_on_some_node(&self, turn: usize, request: &LoadChunk) -> Result<(), Failure> {
        if let Some(node) = self.other_node_for(turn) {
            let question = execute_request::Kind::LoadChunk(Box::new(request.clone()));
            let deadline = Instant::now() + CHUNK_TIMEOUT;
            let Err(failure) = self
                .path
                .peers
                .ask(&node, CATALOG_SHARD, question, deadline)
                .await
            else {
                return Ok(());
            };

            tracing::warn!(
                node = node.node_id,
                %failure,
                "another node failed to load a part of the backup; this node loads that part \
                 instead"
            );
            let until = Instant::now() + EXCLUSION;
            self.excluded_nodes.lock().insert(node.node_id, until);
        }
        self.load_chunk(request).await
    }

    /// Returns the node whose turn it is; `None` for this node.
    fn other_node_for(&self, turn: usize) -> Option<Recipient> {
        let mut members = self.path.cluster.members();
        let mut excluded = self.excluded_nodes.lock();
        excluded.retain(|_, until| Instant::now() < *until);
        members.retain(|node_id, _| !excluded.contains_key(node_id));

        let position = turn.checked_rem(members.len())?;
        let node = members.values().nth(position)?;
        (node.node_id != self.path.cluster.node_id()).then(|| node.into())
    }

    /// Loads a chunk on this node.
    ///
    /// # Errors
    /// NOT_READY if the request's token is not the current one; ARCHIVE_UNAVAILABLE,
    /// ARCHIVE_DAMAGED; those of commands.
    pub async fn load_chunk(&self, request: &LoadChunk) -> Result<(), Failure> {
        let (Some(base), Some(chunk)) = (&request.base, &request.chunk) else {
            return Err(Failure::invalid_internal_field("chunk", "is missing"));
        };
        let layout = self.path.cluster.layout();
        let is_current = layout.restore_token() == request.restore_token;
        let Some(job) = layout.unfinished_restore().filter(|_| is_current) else {
            let text = "this node has not learned yet that the restore was started or restarted; \
                        retry shortly";
            return Err(Failure::new(Reason::NotReady, text));
        };

        let _permit = self
            .chunk_permits
            .acquire()
            .await
            .map_err(Failure::internal)?;
        let source = self.source_of(job).await?;
        let pairs = source.archive.read_chunk(base, chunk).await?;

        let cursor = base.start.unwrap_or_default();
        let mut loader = Loader::unordered(&self.path.router, request.restore_token)?;
        loader.push_user_data(&pairs, &cursor, &source.keys).await?;
        loader.flush().await?;
        metrics::counter!("cirrus_restore_bytes_total").increment(chunk.bytes);
        Ok(())
    }
}
