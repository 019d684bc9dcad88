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
pub(crate) mod watchers;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use cirrus_encryption::Keys;
use cirrus_proto::Failure;
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{FollowRequest, SlotRange};
use cirrus_routing::RequestPath;

use self::feeds::Feeds;
use self::filter::Filter;
use self::subscription::{Beginning, HasRoom, Subscription};
use self::unsent::Unsent;
use crate::backup::archiver::Archivers;
use crate::log_reader::LogReader;
use crate::transactions::unlocks::await_unlocks;

/// Begins streams of changes, and holds what all of a node's streams share.
pub struct ChangeFeed {
    keys: Keys,
    path: RequestPath,
    archivers: Arc<Archivers>,
    feeds: Feeds,
    unsent: Arc<Unsent>,
    subscriptions: AtomicU32,
}

impl ChangeFeed {
    /// Creates a feed without subscribers.
    pub fn new(keys: Keys, path: &RequestPath, archivers: &Arc<Archivers>) -> Arc<Self> {
        metrics::describe_gauge!(
            "cirrus_watchers",
            "Open watches and other streams of changes, including the streams that live queries \
             use."
        );
        metrics::describe_counter!(
            "cirrus_watcher_log_reads_total",
            "Reads of the Raft log or the archive for watchers that have fallen behind."
        );
        Arc::new(ChangeFeed {
            keys,
            path: path.clone(),
            archivers: archivers.clone(),
            feeds: Feeds::new(&path.reader),
            unsent: Arc::default(),
            subscriptions: AtomicU32::default(),
        })
    }

    /// Returns an id for this cluster's current history, which changes with each recovery. Log
    /// indexes, and so the positions of streams, are only valid within one history.
    fn branch(&self) -> Result<String, Failure> {
        let cluster_id = &self.path.cluster.require_info()?.cluster_id;
        Ok(match self.path.cluster.history_id_and_recoveries()? {
            // The positions that an earlier version has sent stay valid.
            (0, recoveries) => format!("{cluster_id:.8}.{recoveries}"),
            (history_id, recoveries) => format!("{cluster_id:.8}.{recoveries}.{history_id:x}"),
        })
    }

    /// Begins a stream of changes. Without `has_databases`, it has only the changes of keys. If the
    /// request is for one user, `holder_of` may name that user: the stream then leaves out
    /// everything from before the name's last erasure. While `has_room` returns false, the stream's
    /// messages are small, and large changes wait.
    ///
    /// # Errors
    /// INVALID_FIELD, HISTORY_PURGED, NO_LEADER, DEADLINE_EXCEEDED, ARCHIVE_UNAVAILABLE, NOT_READY.
    pub async fn follow(
        self: &Arc<Self>,
        request: FollowRequest,
        has_databases: bool,
        holder_of: Option<&[u8]>,
        has_room: HasRoom,
    ) -> Result<Subscription, Failure> {
        let path = &self.path;
        path.cluster.check_knows_cluster()?;
        path.cluster.check_not_restoring(None)?;

        let holder = match holder_of {
            Some(user) => self.keys.ring()?.and_then(|ring| ring.generation_of(user)),
            None => None,
        };
        let filter = Filter::new(&request, has_databases, holder, path.cluster.sql_limits())?;
        let branch = self.branch()?;
        let slot = filter.slot();
        let is_wanted = move |slots: SlotRange| slot.is_none_or(|slot| slots.covers(slot));
        if request.until_now {
            // The stream ends with the logs, which must have all acknowledged transactions by then.
            await_unlocks(&path.reader, is_wanted, u64::MAX).await?;
        }

        let beginning = match request.start {
            Some(Start::Position(ref text)) if !text.is_empty() => {
                let position = position::decode(text, &branch, slot.unwrap_or(SlotRange::ALL))?;
                Beginning {
                    cursors: position.cursors,
                    since_ms: position.since_ms,
                    ..Beginning::default()
                }
            }
            Some(Start::SinceMs(since_ms)) => {
                let log = LogReader::new(path, &self.archivers);
                let start = log.start_at(since_ms, is_wanted).await?;
                Beginning {
                    cursors: start.cursors,
                    since_ms,
                    begins_at_ms: start.begins_at_ms,
                    ..Beginning::default()
                }
            }
            _ => Beginning {
                cursors: path.reader.log_ends(is_wanted).await?,
                is_now: true,
                ..Beginning::default()
            },
        };

        Ok(Subscription::new(
            self, filter, branch, beginning, &request, has_room,
        ))
    }
}
