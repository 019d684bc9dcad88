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
use cirrus_proto::internal::v1::{Blank, LogCursor};
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{FollowRequest, SlotRange};
use cirrus_routing::{ClusterView, ReplicaReader};

use self::filter::Filter;
use self::subscription::{Beginning, HasRoom, Sources, Subscription};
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
            Some(Start::SinceMs(since_ms)) => {
                let (cursors, complete_from_ms) = self.cursors_before(since_ms, is_wanted).await?;
                let begins_at_ms = if complete_from_ms > since_ms {
                    complete_from_ms
                } else {
                    0
                };
                Beginning {
                    cursors,
                    since_ms,
                    begins_at_ms,
                    is_now: false,
                }
            }
            _ => Beginning {
                cursors: reader.log_ends(is_wanted).await?,
                is_now: true,
                ..Beginning::default()
            },
        };
        Ok(Subscription::new(
            &self.sources,
            filter,
            branch,
            beginning,
            (request.batch_size, request.until_now),
            has_room,
        ))
    }

    /// Returns cursors before all changes from a time on, as far as the history reaches, and the
    /// time from which they miss nothing.
    async fn cursors_before(
        &self,
        since_ms: u64,
        is_wanted: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<(Vec<LogCursor>, u64), Failure> {
        let Sources {
            cluster,
            reader,
            archivers,
            ..
        } = &*self.sources;
        let manifest = match cluster.backups().archive() {
            Some(target) => {
                archivers
                    .archiver(target)
                    .checked()
                    .await?
                    .nearest_manifest(since_ms.saturating_sub(1))
                    .await?
            }
            None => None,
        };
        let (mut cursors, backup_is_early_enough) = match manifest {
            Some(manifest) => {
                let ends = manifest
                    .shards
                    .iter()
                    .map(included_by)
                    .map(|end| LogCursor {
                        clock_ms: end.clock_ms.max(manifest.at_ms),
                        ..end
                    });
                (
                    ends.filter(|end| end.slots.is_some_and(is_wanted))
                        .collect(),
                    manifest.at_ms < since_ms,
                )
            }
            None => (reader.log_ends(is_wanted).await?, false),
        };
        if backup_is_early_enough {
            return Ok((cursors, since_ms));
        }
        for cursor in &mut cursors {
            let first = reader
                .ask_replicas(cursor.shard_id, Kind::LogStart(Blank {}))
                .await?
                .position
                .unwrap_or_default();
            if first.index <= cursor.index {
                *cursor = LogCursor {
                    slots: cursor.slots,
                    ..first
                };
            }
        }
        let complete_from_ms = cursors
            .iter()
            .map(|cursor| cursor.clock_ms)
            .max()
            .unwrap_or(0);
        Ok((cursors, complete_from_ms))
    }
}
