//! Checks a snapshot that a leader has sent, and passes it to the replica's group.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::internal::v1 as pb;
use cirrus_storage::Checkpoint;
use openraft::storage::Snapshot;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::Replication;
use super::replica_files::ReplicaFiles;
use crate::health::disk_space::PromisedSpace;
use crate::raft::convert::{log_id_to_pb, vote_to_pb};
use crate::raft::types::{AppendRequest, LogId, Vote};
use crate::replication::groups::Found;
use crate::shard::Shard;
use crate::snapshot::source::SnapshotSource;
use crate::snapshot::transfer::{
    Header, NO_ROOM, Purpose, Received, receive_files, receive_header,
};
use crate::transport::link::Target;

/// Time limit for applying the entries up to a split. After that, the leader sends the snapshot
/// again.
const SPLIT_BOUND: Duration = Duration::from_secs(60);

impl Replication {
    /// Receives a snapshot from a leader and installs it. `certified_id` is the node that the
    /// sender's certificate names.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an incomplete transfer, UNAVAILABLE if there is no such replica.
    pub async fn serve_snapshot(
        self: &Arc<Self>,
        mut incoming: Streaming<pb::SnapshotChunk>,
        certified_id: Option<u64>,
    ) -> Result<pb::InstallSnapshotResponse, Status> {
        let files = &self.files;
        let header = receive_header(&mut incoming)
            .await
            .map_err(Status::invalid_argument)?;

        // The promise lasts until the snapshot is installed, since the disk has both states until
        // then.
        let promised = admit(self, &header, certified_id).await?;
        let folder = files.snapshots_of(header.target.shard_id);
        let received = receive_files(incoming, header, files.disk(), &folder, &promised)
            .await
            .map_err(Status::invalid_argument)?;
        check_files(files, &received).await?;

        // The transfer may have taken long, so look for the replica again.
        let Ok(shard) = find_recipient(self, received.header.target) else {
            return Err(Status::unavailable("the replica stopped"));
        };
        check_sender(&shard, received.header.vote, certified_id)?;

        let vote = match received.header.purpose {
            Purpose::CatchUp => Some(vote_to_pb(&install(&shard, received).await?)),
            Purpose::Rebuild => {
                let vote = shard.log().vote();
                // The rebuild stops the group, so it must go on even if the sender gives up.
                let rebuilding = tokio::spawn(self.clone().rebuild(shard, received));
                rebuilding.await.map_err(stopped)??;
                vote
            }
        };
        Ok(pb::InstallSnapshotResponse { vote })
    }
}

/// Checks that a replica wants the announced snapshot, and reserves the disk space for it.
async fn admit<'a>(
    replication: &'a Arc<Replication>,
    header: &Header,
    certified_id: Option<u64>,
) -> Result<PromisedSpace<'a>, Status> {
    let shard = find_recipient(replication, header.target).map_err(Status::invalid_argument)?;
    check_sender(&shard, header.vote, certified_id)?;
    if header.purpose == Purpose::Rebuild && !shard.state().is_damaged() {
        return Err(Status::invalid_argument("the replica needs no rebuild"));
    }

    let space = replication.peers().space();
    let state_bytes = shard.state().statistics().disk_bytes;
    if let Some(promised) = space.promise(header.total_bytes, state_bytes) {
        return Ok(promised);
    }

    // The last look may be from before an earlier state was deleted.
    let peers = replication.peers().clone();
    threads::spawn_blocking(move || peers.space().look())
        .await
        .map_err(stopped)?;
    if let Some(promised) = space.promise(header.total_bytes, state_bytes) {
        return Ok(promised);
    }

    if space.fits_only_in_place_of(header.total_bytes, state_bytes) {
        replication.abandon_if_dispensable(shard, header).await?;
    }
    Err(Status::invalid_argument(format!(
        "{NO_ROOM} for {} bytes: {} bytes are free on the follower, and its reserve is {} bytes",
        header.total_bytes,
        space.free(),
        space.reserved()
    )))
}

/// Returns the running replica to which a snapshot is sent, or the reason why there is none.
fn find_recipient(replication: &Replication, target: Target) -> Result<Arc<Shard>, String> {
    // A snapshot never starts a replica.
    let may_begin = false;
    match replication.groups.find(target, may_begin) {
        Found::Here(shard) => Ok(shard),
        Found::Gone => Err("the replica lost its data".to_owned()),
        Found::NotHere(problem) => Err(problem),
    }
}

/// Checks that the leader with this vote may be on the node that the sender's certificate names.
fn check_sender(shard: &Shard, vote: Vote, certified_id: Option<u64>) -> Result<(), Status> {
    let sender_replica_id = vote_to_pb(&vote).replica_id;
    if let Some(node_id) = certified_id
        && !shard.may_be_on(sender_replica_id, node_id)
    {
        return Err(Status::permission_denied(
            "the snapshot is sent in the name of another node's replica",
        ));
    }
    Ok(())
}

/// Checks that the received files are a sound state, which ends where the sender says. The
/// transfer's checksums would not show a block that was damaged before, so all blocks are read.
async fn check_files(files: &ReplicaFiles, received: &Received) -> Result<(), Status> {
    let directory = received.directory.clone();
    let resources = files.resources().clone();
    let opening = threads::spawn_blocking(move || {
        let checkpoint = Checkpoint::open(directory.path(), &resources)?;
        Checkpoint::verify(directory.path(), &resources).map(|()| checkpoint)
    });
    let checkpoint = opening
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(|error| Status::invalid_argument(format!("the snapshot is invalid: {error}")))?;

    let stated_end = received.header.meta.last_log_id;
    let actual_end = checkpoint.applied.log_id;
    if actual_end != stated_end.as_ref().map(log_id_to_pb) {
        return Err(Status::invalid_argument(format!(
            "the snapshot's header and files end at different log entries ({stated_end:?} and \
             {actual_end:?}); report this as a bug"
        )));
    }
    Ok(())
}

/// Brings a replica up to the snapshot's last entry. Returns the replica's vote.
async fn install(shard: &Shard, received: Received) -> Result<Vote, Status> {
    let Received { header, directory } = received;
    let Header {
        vote,
        meta,
        last_split,
        ..
    } = header;
    let group = shard.group();

    // Like any message from a leader, a snapshot renews the lease. Applying a split can take long,
    // so the lease is renewed again after that.
    shard.lease().renew();
    if let Some(split) = last_split {
        apply_split(shard, vote, split).await?;
        shard.lease().renew();
    }

    let last = meta.last_log_id;
    let last_index = last.map_or(0, |last| last.index);
    let in_log = log_id_at(shard, last_index).await?;
    let applied_next = shard.applied_next();
    if in_log.is_some() && in_log == last {
        // The entries have arrived after all. If openraft installed the snapshot now, it would not
        // apply the entries after it until the leader appends another one. The snapshot proves that
        // its entries are committed, and once openraft knows that, it skips the files.
        metrics::counter!("cirrus_snapshots_skipped_total").increment(1);
        let commit = commit_notice(vote, last);
        if let Err(refusal) = group.append_entries(commit).await.map_err(stopped)? {
            // The answer to the snapshot tells the sender if it no longer leads.
            tracing::debug!(
                shard = shard.id(),
                %refusal,
                "the commit of a snapshot's entries was refused"
            );
        }
    } else if last_index + 1 < applied_next {
        // The snapshot is older than this replica's state, and not part of its log: a majority has
        // lost acknowledged entries.
        let problem = format!(
            "the leader's snapshot ends at entry {last_index}, this replica has applied {}",
            applied_next - 1
        );
        tracing::error!(
            shard = shard.id(),
            problem,
            "other nodes lost acknowledged data, and this replica keeps its own copy; keep this \
             node's data directory, which may be the last copy"
        );
        return Err(Status::failed_precondition(problem));
    }

    let snapshot = Snapshot {
        meta,
        snapshot: SnapshotSource::Received(directory),
    };
    let installed = group.install_full_snapshot(vote, snapshot).await;
    Ok(installed.map_err(stopped)?.vote)
}

/// Applies a committed split before a snapshot is installed, if this replica has the split in its
/// log. Installing the snapshot would skip that entry, so this node would not create its replica of
/// the new shard. If this replica is part of the majority that committed the split, the new shard's
/// data would then exist only on a minority. Only the last split matters, since a split begins only
/// after a majority has the data of the one before.
pub(super) async fn apply_split(shard: &Shard, vote: Vote, split: LogId) -> Result<(), Status> {
    if !has_yet_to_apply(shard, split).await? {
        return Ok(());
    }

    let commit = commit_notice(vote, Some(split));
    let appended = shard.group().append_entries(commit).await;
    if appended.map_err(stopped)?.is_err() {
        // If the group refuses this leader, it refuses the snapshot as well.
        return Ok(());
    }

    shard
        .wait_applied(split.index, Instant::now() + SPLIT_BOUND)
        .await
        .map_err(stopped)?;
    Ok(())
}

/// Whether the replica has this entry in its log, but not in its state.
pub(super) async fn has_yet_to_apply(shard: &Shard, entry: LogId) -> Result<bool, Status> {
    let is_in_log = log_id_at(shard, entry.index).await? == Some(entry);
    Ok(is_in_log && shard.applied_next() <= entry.index)
}

/// Returns the id of the entry that the replica's log has at `index`.
pub(super) async fn log_id_at(shard: &Shard, index: u64) -> Result<Option<LogId>, Status> {
    shard
        .group()
        .with_raft_state(move |state| state.log_ids.get(index))
        .await
        .map_err(stopped)
}

/// Returns a leader's request without entries, which only says that the log is committed up to an
/// entry.
fn commit_notice(vote: Vote, committed: Option<LogId>) -> AppendRequest {
    AppendRequest {
        vote,
        prev_log_id: committed,
        entries: Vec::new(),
        leader_commit: committed,
    }
}

pub(super) fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
