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

use cirrus_encryption::Keys;
use cirrus_proto::Failure;
use cirrus_proto::cipher::Sealer as _;
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{FollowRequest, SlotRange};
use cirrus_routing::RequestPath;

use self::filter::Filter;
use self::subscription::{Beginning, Delivery, HasRoom, Sources, Subscription};
use crate::backup::archiver::Archivers;
use crate::log_reader::LogReader;
use crate::transactions::unlocks::await_unlocks;

/// Begins streams of changes.
pub struct ChangeFeed {
    sources: Arc<Sources>,
}

impl ChangeFeed {
    /// Creates a feed without subscribers.
    pub fn new(keys: Keys, path: &RequestPath, archivers: &Arc<Archivers>) -> Arc<Self> {
        Arc::new(ChangeFeed {
            sources: Sources::new(keys, path, archivers),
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
        &self,
        request: FollowRequest,
        has_databases: bool,
        holder_of: Option<&[u8]>,
        has_room: HasRoom,
    ) -> Result<Subscription, Failure> {
        let Sources {
            keys,
            path,
            archivers,
            ..
        } = &*self.sources;
        path.cluster.check_knows_cluster()?;
        path.cluster.check_not_restoring(None)?;

        let holder = match holder_of {
            Some(user) => keys.ring()?.and_then(|ring| ring.generation_of(user)),
            None => None,
        };
        let filter = Filter::new(&request, has_databases, holder, path.cluster.sql_limits())?;
        let branch = self.sources.branch()?;
        let slot = filter.slot();
        let is_wanted = move |slots: SlotRange| slot.is_none_or(|slot| slots.covers(slot));
        if request.until_now {
            // The stream ends with the logs, which must have all acknowledged transactions by then.
            await_unlocks(&path.reader, is_wanted, u64::MAX).await?;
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
                let log = LogReader::new(path, archivers);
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
}
