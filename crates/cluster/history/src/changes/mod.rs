//! The stream of changes. Each shard's entries reach a node once, however many clients follow them.
//!
//! | file | holds |
//! | --- | --- |
//! | `subscription` | one client's way through all its shards |
//! | `filter`, `position` | what a client wants, and how far it is |
//! | `feeds` | where each shard's newest entries come from |
//! | `shard_feed`, `index` | these entries, and whom they concern |
//! | `unsent` | the bound on what slow clients hold |

mod feeds;
pub(crate) mod filter;
mod index;
pub(crate) mod position;
mod shard_feed;
pub(crate) mod subscription;
mod unsent;

use std::sync::Arc;

use cirrus_archive::included_by;
use cirrus_encryption::Keys;
use cirrus_proto::Failure;
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{Blank, LogCursor, Manifest};
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{FollowRequest, SlotRange};
use cirrus_routing::{ClusterView, ReplicaReader};

use self::filter::Filter;
use self::subscription::{Beginning, Delivery, HasRoom, Sources, Subscription};
use crate::backup::archiver::Archivers;
use crate::transactions::releases::await_releases;

/// Begins streams of changes.
pub struct ChangeFeed {
    sources: Arc<Sources>,
}

impl ChangeFeed {
    /// Creates a feed without subscribers.
    pub fn new(
        keys: Keys,
        cluster: &Arc<ClusterView>,
        reader: &Arc<ReplicaReader>,
        archivers: &Arc<Archivers>,
    ) -> Arc<Self> {
        Arc::new(ChangeFeed {
            sources: Sources::new(keys, cluster, reader, archivers),
        })
    }

    /// Begins a stream of changes. Without `has_databases`, it has only the changes of keys. If the
    /// request is for one user, `holder_of` may name that user: the stream then leaves out
    /// everything from before the name's last erasure. While `has_room` returns false, the stream's
    /// messages are small, and large changes wait.
    ///
    /// # Errors
    /// INVALID_FIELD, HISTORY_PURGED, NO_LEADER, DEADLINE_EXCEEDED, ARCHIVE_UNAVAILABLE;
    /// CHANGE_REFUSED at the first feature level.
    pub async fn follow(
        &self,
        request: FollowRequest,
        has_databases: bool,
        holder_of: Option<&[u8]>,
        has_room: HasRoom,
    ) -> Result<Subscription, Failure> {
        let Sources {
            keys,
            cluster,
            reader,
            ..
        } = &*self.sources;
        cluster.check_has_history()?;

        let holder = match holder_of {
            Some(user) => keys.ring()?.and_then(|ring| ring.generation_of(user)),
            None => None,
        };
        let filter = Filter::new(&request, has_databases, holder, cluster.sql_limits())?;
        let branch = self.sources.branch()?;
        let slot = filter.slot();
        let is_wanted = move |slots: SlotRange| slot.is_none_or(|slot| slots.covers(slot));
        if request.until_now {
            // The stream ends with the logs, which must have all acknowledged transactions by then.
            await_releases(cluster, reader, is_wanted, u64::MAX).await?;
        }

        let beginning = match request.start {
            Some(Start::Position(text)) if !text.is_empty() => {
                let position = position::decode(&text, &branch, slot.unwrap_or(SlotRange::ALL))?;
                Beginning {
                    cursors: position.cursors,
                    since_ms: position.since_ms,
                    ..Beginning::default()
                }
            }
            Some(Start::SinceMs(since_ms)) => self.beginning_at(since_ms, is_wanted).await?,
            _ => Beginning {
                cursors: reader.log_ends(is_wanted).await?,
                is_now: true,
                ..Beginning::default()
            },
        };

        let delivery = Delivery {
            batch_size: request.batch_size,
            until_now: request.until_now,
        };
        Ok(Subscription::new(
            &self.sources,
            filter,
            branch,
            beginning,
            delivery,
            has_room,
        ))
    }

    /// Returns a beginning before all changes from a time on, as far as the history reaches.
    async fn beginning_at(
        &self,
        since_ms: u64,
        is_wanted: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<Beginning, Failure> {
        let manifest = self.backup_near(since_ms).await?;
        let cursors = match &manifest {
            Some(manifest) => {
                let mut cursors = cursors_after(manifest);
                cursors.retain(|cursor| cursor.slots.is_some_and(is_wanted));
                cursors
            }
            None => self.sources.reader.log_ends(is_wanted).await?,
        };
        let mut beginning = Beginning {
            cursors,
            since_ms,
            ..Beginning::default()
        };
        if manifest.is_some_and(|manifest| manifest.at_ms < since_ms) {
            return Ok(beginning);
        }

        // No backup is early enough, but the replicas' logs may reach further back.
        let mut complete_from_ms = 0;
        for cursor in &mut beginning.cursors {
            self.rewind_to_log_start(cursor).await?;
            complete_from_ms = cursor.clock_ms.max(complete_from_ms);
        }
        if complete_from_ms > since_ms {
            beginning.begins_at_ms = complete_from_ms;
        }
        Ok(beginning)
    }

    /// Returns the newest backup before a time, or else the oldest one; `None` if there is none.
    async fn backup_near(&self, at_ms: u64) -> Result<Option<Manifest>, Failure> {
        let backups = self.sources.cluster.backups();
        let Some(target) = backups.archive() else {
            return Ok(None);
        };
        let archive = self.sources.archivers.archiver(target).checked().await?;
        archive.nearest_manifest(at_ms.saturating_sub(1)).await
    }

    /// Moves a cursor back to where a replica's log begins, unless that is later.
    async fn rewind_to_log_start(&self, cursor: &mut LogCursor) -> Result<(), Failure> {
        let answer = self
            .sources
            .reader
            .ask_replicas(cursor.shard_id, Kind::LogStart(Blank {}))
            .await?;
        let log_start = answer.position.unwrap_or_default();
        if log_start.index <= cursor.index {
            *cursor = LogCursor {
                slots: cursor.slots,
                ..log_start
            };
        }
        Ok(())
    }
}

/// Returns the places in the logs after which all changes come that are later than a backup. Their
/// clocks show at least the backup's time.
fn cursors_after(manifest: &Manifest) -> Vec<LogCursor> {
    let mut cursors = Vec::new();
    for shard in &manifest.shards {
        let mut cursor = included_by(shard);
        cursor.clock_ms = cursor.clock_ms.max(manifest.at_ms);
        cursors.push(cursor);
    }
    cursors
}
