//! Sends a snapshot from one node to another, file by file, in chunks with checksums. Each transfer
//! uses a separate connection, so that it does not delay heartbeats.
//!
//! Blocking threads read, check, write and fsync the files; the runtime's threads only transport
//! bytes. A transfer has no time limit as long as it makes progress.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use cirrus_platform::{Disk, DiskFile, Entry, Kind, OpenMode, threads};
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_proto::internal::v1::snapshot_chunk::Part;
use cirrus_proto::{CLUSTER_METADATA, RECEIVER_METADATA, message_with_causes};
use cirrus_storage::{StorageError, create_directory};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::errors::text;
use crate::health::disk_space::PromisedSpace;
use crate::node::Node;
use crate::raft::convert::{
    checked_log_id, log_id_to_pb, required_vote, stored_membership_from_pb,
    stored_membership_to_pb, vote_from_pb, vote_to_pb,
};
use crate::raft::types::{LogId, SnapshotMeta, Vote};
use crate::snapshot::budget::TransferBudget;
use crate::snapshot::source::{SnapshotDirectory, SnapshotSource, fresh_path};
use crate::transport::channel::channel;
use crate::transport::link::Target;
use crate::transport::links::Links;
use crate::transport::wire::MESSAGE_BYTES_MAX;

const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of chunks that wait for the connection.
const CHUNKS_WAITING: usize = 8;
/// Maximum time without progress. After that, the transfer is cancelled.
const STANDSTILL_MAX: Duration = Duration::from_secs(30);
/// Time limit for the receiver to install the snapshot.
const INSTALL_MAX: Duration = Duration::from_secs(300);
/// What each chunk adds to that limit, since the receiver first reads all blocks. This allows for
/// 5 MiB a second.
const CHUNK_CHECK_MAX: Duration = Duration::from_millis(50);
/// Call fsync after this many bytes, since a single large fsync at the end would delay the fsyncs
/// of the log.
const UNSYNCED_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// How a receiver's refusal begins if it lacks the disk space. Version 0.3 uses the same words.
pub(crate) const NO_ROOM: &str = "the disk has no room";

/// What a replica needs a snapshot for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// It lacks entries that the leader has purged.
    CatchUp,
    /// Its state is damaged. Its log is not affected.
    Rebuild,
}

/// To whom a leader sends a snapshot, and why.
#[derive(Clone, Copy)]
pub(crate) struct Delivery<'a> {
    pub(crate) links: &'a Links,
    pub(crate) node: &'a Node,
    pub(crate) target: Target,
    /// The leader's vote.
    pub(crate) vote: Vote,
    pub(crate) purpose: Purpose,
}

/// Makes the files of a snapshot, and sends them like [`send`].
pub(crate) async fn send_from(
    delivery: Delivery<'_>,
    source: SnapshotSource,
    meta: SnapshotMeta,
) -> Result<Vote, String> {
    let (meta, files) = source.clone().files(meta).await.map_err(text)?;
    let last_split = source.clone().last_split().await.map_err(text)?;
    let sent = send(delivery, meta, last_split, files.clone()).await;

    // The receiver reads all blocks. If it has found damage, its own disk may be at fault, too.
    if let Err(problem) = &sent
        && StorageError::is_damage_in(problem)
    {
        source.verify(files).await;
    }
    sent
}

/// Sends a snapshot. Returns the receiver's vote once it has installed the snapshot.
pub(crate) async fn send(
    delivery: Delivery<'_>,
    meta: SnapshotMeta,
    last_split: Option<pb::LogId>,
    files: SnapshotDirectory,
) -> Result<Vote, String> {
    let Delivery {
        links,
        node,
        target,
        ..
    } = delivery;
    let address = links.peers().addresses(node).swap_remove(0);
    let channel = channel(&links.connector().to_node(node.node_id), &address).map_err(text)?;
    let mut client = NodeClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);

    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING);
    let request = request_to(links, node, receiver)?;
    let sent = Arc::new(AtomicU64::new(0));
    let output = ChunkSender {
        sender,
        sent: sent.clone(),
        budget: links.budget().clone(),
    };

    // The files are read into the channel while the call sends what comes out of it.
    let reading = async {
        let result = emit_snapshot(delivery, &meta, last_split, &files, output).await;
        if let Err(problem) = &result {
            // The receiver will refuse the transfer, since the end mark is missing.
            tracing::warn!(
                shard = target.shard_id,
                problem,
                "could not read a snapshot for another node; check this node's disk"
            );
        }
        result
    };
    let sending = async {
        let (read, response) = tokio::join!(reading, client.install_snapshot(request));
        // Report the receiver's error first: if it refuses the snapshot, reading fails, too.
        let response = response.map_err(|status| message_with_causes(&status))?;
        read.map(|()| response)
    };
    let response = tokio::select! {
        response = sending => response?,
        problem = standstill(&sent) => return Err(problem),
    };

    let vote = response
        .into_inner()
        .vote
        .ok_or("install response without a vote")?;
    Ok(vote_from_pb(&vote))
}

/// Returns a request that streams the chunks to a node, and that no other node accepts.
fn request_to(
    links: &Links,
    node: &Node,
    chunks: mpsc::Receiver<pb::SnapshotChunk>,
) -> Result<tonic::Request<ReceiverStream<pb::SnapshotChunk>>, String> {
    let mut request = tonic::Request::new(ReceiverStream::new(chunks));
    let cluster_id = links.peers().greeting().cluster_id.parse().map_err(text)?;
    let metadata = request.metadata_mut();
    metadata.insert(CLUSTER_METADATA, cluster_id);
    metadata.insert(RECEIVER_METADATA, node.node_id.into());
    Ok(request)
}

/// A flag that is added to the number of sent parts once all parts have been sent.
const ALL_SENT: u64 = 1 << 63;

/// Watches the counter of sent parts, and returns an error message once the transfer has made no
/// progress for too long. After the last part, the limit is longer, since the receiver is then
/// checking and installing the snapshot.
async fn standstill(sent: &AtomicU64) -> String {
    loop {
        let before = sent.load(Ordering::Relaxed);
        let is_installing = before & ALL_SENT != 0;
        let bound = if is_installing {
            let parts = u32::try_from(before & !ALL_SENT).unwrap_or(u32::MAX);
            INSTALL_MAX + CHUNK_CHECK_MAX * parts
        } else {
            STANDSTILL_MAX
        };
        tokio::time::sleep(bound).await;
        if sent.load(Ordering::Relaxed) == before {
            return format!("the snapshot transfer stalled for {} s", bound.as_secs());
        }
    }
}

/// The reader's side of the channel to the connection.
struct ChunkSender {
    sender: mpsc::Sender<pb::SnapshotChunk>,
    sent: Arc<AtomicU64>,
    budget: Arc<TransferBudget>,
}

impl ChunkSender {
    /// Sends a part. Waits if the receiver cannot keep up.
    async fn emit(&self, part: Part) -> Result<(), String> {
        let progress = match part {
            Part::End(_) => ALL_SENT,
            _ => 1,
        };
        let chunk = pb::SnapshotChunk { part: Some(part) };
        self.sender
            .send(chunk)
            .await
            .map_err(|_| "the receiver stopped the transfer".to_owned())?;
        self.sent.fetch_add(progress, Ordering::Relaxed);
        Ok(())
    }
}

/// Sends all parts of a snapshot: its header, each of its files, and the end mark.
async fn emit_snapshot(
    delivery: Delivery<'_>,
    meta: &SnapshotMeta,
    last_split: Option<pb::LogId>,
    directory: &SnapshotDirectory,
    output: ChunkSender,
) -> Result<(), String> {
    let listed = directory.clone();
    let files = blocking(move || list_files(&listed)).await?;
    let header = pb::SnapshotHeader {
        shard_id: delivery.target.shard_id,
        replica_id: delivery.target.replica_id,
        vote: Some(vote_to_pb(&delivery.vote)),
        rebuilds: delivery.purpose == Purpose::Rebuild,
        meta: Some(pb::SnapshotMeta {
            last_log_id: meta.last_log_id.as_ref().map(log_id_to_pb),
            membership: Some(stored_membership_to_pb(&meta.last_membership)),
            snapshot_id: String::new(),
        }),
        last_split,
        total_bytes: files.iter().map(|(_, bytes)| bytes).sum(),
    };
    output.emit(Part::Header(header)).await?;

    let file_count = files.len() as u32;
    for (name, bytes) in files {
        let path = directory.path().join(&name);
        output
            .emit(Part::FileStart(pb::FileStart { name, bytes }))
            .await?;
        let crc32c = emit_contents(directory, path, bytes, &output).await?;
        output.emit(Part::FileEnd(pb::FileEnd { crc32c })).await?;
    }

    output.emit(Part::End(pb::SnapshotEnd { file_count })).await
}

/// Sends the contents of a file. Returns their checksum.
async fn emit_contents(
    directory: &SnapshotDirectory,
    path: PathBuf,
    bytes: u64,
    output: &ChunkSender,
) -> Result<u32, String> {
    let directory = directory.clone();
    let file = Arc::new(blocking(move || SentFile::open(directory, path)).await?);
    let mut offset = 0;
    let mut file_crc32c = 0;
    while offset < bytes {
        let length = (bytes - offset).min(CHUNK_BYTES as u64) as usize;
        let file = file.clone();
        let chunk = blocking(move || file.read_chunk(offset, length)).await?;
        offset += length as u64;
        file_crc32c = crc32c::crc32c_combine(file_crc32c, chunk.crc32c, length);

        output.budget.spend(length).await;
        metrics::counter!("cirrus_snapshot_sent_bytes_total").increment(length as u64);
        output.emit(Part::FileChunk(chunk)).await?;
    }
    Ok(file_crc32c)
}

/// A file that is being sent. Its reads go past the state, so it must tell the state of their
/// errors. Otherwise, a leader with an unreadable sector would send the same snapshot for ever.
struct SentFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    directory: SnapshotDirectory,
}

impl SentFile {
    fn open(directory: SnapshotDirectory, path: PathBuf) -> io::Result<SentFile> {
        let opened = directory.disk().open(&path, OpenMode::Existing);
        let file = opened.inspect_err(|error| directory.note_read_error(&path, error))?;
        Ok(SentFile {
            file,
            path,
            directory,
        })
    }

    fn read_chunk(&self, offset: u64, length: usize) -> io::Result<pb::FileChunk> {
        let mut buffer = BytesMut::zeroed(length);
        if let Err(error) = self.file.read_exact_at(&mut buffer, offset) {
            self.directory.note_read_error(&self.path, &error);
            return Err(error);
        }
        Ok(pb::FileChunk {
            crc32c: crc32c::crc32c(&buffer),
            data: buffer.freeze(),
        })
    }
}

/// Returns the names and sizes of a directory's files.
fn list_files(directory: &SnapshotDirectory) -> io::Result<Vec<(String, u64)>> {
    let entries = directory.disk().list(directory.path())?;
    let file = |entry: Entry| match entry.kind {
        Kind::File(bytes) => Some((entry.name, bytes)),
        _ => None,
    };
    Ok(entries.into_iter().filter_map(file).collect())
}

/// A snapshot that has been received completely and is durable on disk.
pub(crate) struct Received {
    pub(crate) header: Header,
    pub(crate) directory: SnapshotDirectory,
}

/// Receives the first part of a transfer.
pub(crate) async fn receive_header(
    incoming: &mut Streaming<pb::SnapshotChunk>,
) -> Result<Header, String> {
    let Some(Part::Header(header)) = next_part(incoming).await? else {
        return Err("a snapshot must begin with its header".to_owned());
    };
    Header::parse(header)
}

/// Receives the rest of a transfer into a new directory in `folder`.
pub(crate) async fn receive_files(
    mut incoming: Streaming<pb::SnapshotChunk>,
    header: Header,
    disk: &Arc<dyn Disk>,
    folder: &Path,
    promised: &PromisedSpace<'_>,
) -> Result<Received, String> {
    let path = fresh_path(folder, "received");
    let directory = SnapshotDirectory::new(disk.clone(), path);
    let created = directory.clone();
    blocking(move || create_directory(&**created.disk(), created.path()).map_err(io::Error::other))
        .await?;

    let mut arriving = IncomingSnapshot {
        directory: directory.clone(),
        open: None,
        file_count: 0,
    };
    let mut is_complete = false;
    while !is_complete {
        let Some(part) = next_part(&mut incoming).await? else {
            return Err("the snapshot ended early".to_owned());
        };
        if promised.is_lost() {
            return Err("the follower's disk is nearly full".to_owned());
        }
        is_complete = arriving.accept(part).await?;
    }

    Ok(Received { header, directory })
}

/// The checked first part of a transfer.
pub(crate) struct Header {
    pub(crate) target: Target,
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) purpose: Purpose,
    pub(crate) last_split: Option<LogId>,
    pub(crate) total_bytes: u64,
}

impl Header {
    fn parse(header: pb::SnapshotHeader) -> Result<Header, String> {
        let vote = required_vote(&header.vote, "SnapshotHeader").map_err(text)?;
        let term = vote.leader_id().term;

        let meta = header.meta.ok_or("the snapshot's header lacks its meta")?;
        let last_membership =
            stored_membership_from_pb(meta.membership.unwrap_or_default()).map_err(text)?;
        let last_log_id = checked_log_id(&meta.last_log_id, term, "SnapshotMeta").map_err(text)?;
        let last_split =
            checked_log_id(&header.last_split, term, "SnapshotHeader").map_err(text)?;

        let purpose = if header.rebuilds {
            Purpose::Rebuild
        } else {
            Purpose::CatchUp
        };

        Ok(Header {
            purpose,
            target: Target {
                shard_id: header.shard_id,
                replica_id: header.replica_id,
            },
            vote,
            meta: SnapshotMeta {
                last_log_id,
                last_membership,
            },
            last_split,
            total_bytes: header.total_bytes,
        })
    }
}

/// Waits for the next part. Returns `None` if the stream has ended, or its next chunk is empty.
async fn next_part(incoming: &mut Streaming<pb::SnapshotChunk>) -> Result<Option<Part>, String> {
    let Ok(received) = tokio::time::timeout(STANDSTILL_MAX, incoming.message()).await else {
        let seconds = STANDSTILL_MAX.as_secs();
        return Err(format!("the snapshot transfer stalled for {seconds} s"));
    };
    let chunk = received.map_err(|status| message_with_causes(&status))?;
    Ok(chunk.and_then(|chunk| chunk.part))
}

/// A snapshot that is being written to disk.
struct IncomingSnapshot {
    directory: SnapshotDirectory,
    open: Option<OpenFile>,
    file_count: u32,
}

/// The file of a snapshot that is being received.
struct OpenFile {
    name: String,
    file: Arc<dyn DiskFile>,
    /// The announced size, in bytes.
    bytes: u64,
    written: u64,
    synced: u64,
    /// The checksum of everything written so far.
    crc32c: u32,
}

impl IncomingSnapshot {
    /// Writes the next part. Returns true after the last one, when all files are complete and
    /// durable.
    async fn accept(&mut self, part: Part) -> Result<bool, String> {
        match (part, self.open.take()) {
            (Part::FileStart(start), None) => self.open = Some(self.create(start).await?),
            (Part::FileChunk(chunk), Some(open)) => self.open = Some(open.write(chunk).await?),
            (Part::FileEnd(end), Some(open)) => {
                open.finish(end).await?;
                self.file_count += 1;
            }
            (Part::End(end), None) if end.file_count == self.file_count => {
                let directory = self.directory.clone();
                blocking(move || directory.disk().sync_directory(directory.path())).await?;
                return Ok(true);
            }
            (Part::End(end), None) => {
                return Err(format!(
                    "the snapshot has {} files, but the follower received {}",
                    end.file_count, self.file_count
                ));
            }
            (_, Some(open)) => return Err(format!("{}: a part is out of order", open.name)),
            (_, None) => return Err("a snapshot's part is out of order".to_owned()),
        }
        Ok(false)
    }

    /// Creates the file that a part announces.
    async fn create(&self, start: pb::FileStart) -> Result<OpenFile, String> {
        let pb::FileStart { name, bytes } = start;
        // The sender chooses the name, which must not lead out of the snapshot's directory.
        let is_special = matches!(name.as_str(), "" | "." | "..");
        if is_special || name.contains(['/', '\\', '\0']) {
            return Err(format!("a snapshot's file may not be named {name:?}"));
        }

        let directory = self.directory.clone();
        let path = self.directory.path().join(&name);
        let file = blocking(move || directory.disk().open(&path, OpenMode::New)).await?;
        Ok(OpenFile {
            name,
            file,
            bytes,
            written: 0,
            synced: 0,
            crc32c: 0,
        })
    }
}

impl OpenFile {
    /// Checks a chunk and appends it. Calls fsync after every [`UNSYNCED_BYTES_MAX`].
    async fn write(mut self, chunk: pb::FileChunk) -> Result<OpenFile, String> {
        let offset = self.written;
        self.written += chunk.data.len() as u64;
        if self.written > self.bytes {
            return Err(format!(
                "snapshot file {} exceeds its announced size of {} bytes",
                self.name, self.bytes
            ));
        }

        let needs_sync = self.written - self.synced >= UNSYNCED_BYTES_MAX;
        let file = self.file.clone();
        let length = chunk.data.len();
        let expected = chunk.crc32c;
        let write = move || {
            if crc32c::crc32c(&chunk.data) != expected {
                return Err(io::Error::other(format!(
                    "a chunk's checksum is wrong at byte {offset}"
                )));
            }
            file.write_all_at(&chunk.data, offset)?;
            if needs_sync { file.sync_data() } else { Ok(()) }
        };
        blocking(write)
            .await
            .map_err(|problem| format!("{}: {problem}", self.name))?;

        self.crc32c = crc32c::crc32c_combine(self.crc32c, expected, length);
        if needs_sync {
            self.synced = self.written;
        }
        Ok(self)
    }

    /// Checks that the whole file has arrived intact, and makes it durable.
    async fn finish(self, end: pb::FileEnd) -> Result<(), String> {
        if self.written != self.bytes || self.crc32c != end.crc32c {
            return Err(format!(
                "snapshot file {} arrived incomplete or corrupt ({} of {} bytes received)",
                self.name, self.written, self.bytes
            ));
        }
        blocking(move || self.file.sync_all()).await
    }
}

/// Runs a file operation on a thread for blocking work.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    threads::spawn_blocking(work)
        .await
        .map_err(text)?
        .map_err(text)
}
