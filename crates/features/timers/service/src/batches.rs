//! Sends a user's messages to their receivers' shards in batches.
//!
//! ```text
//! a pass through the due index ─► Outbox ─► Batcher::send ─► DeliverMessages, one after another
//!            ▲                                                    │
//!            └─────────── the queues that need single commands ◄──┘
//! ```
//!
//! All of this is only a plan. The messages stay in their sender's shard until they are delivered,
//! so the next pass finds whatever a batch has left, for whatever reason.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::{FairCache, Tenant};
use cirrus_platform::tasks::log_failure;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, DeliverMessages, MessagesDelivered, Unbatched};
use cirrus_proto::v1::{SlotRange, TimerId};
use cirrus_routing::Router;
use cirrus_timer_engine::batch::MESSAGES_MAX;
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;

use crate::worker::report_turn;

/// Maximum number of a shard's senders who have an outbox. The others send single messages.
const SENDERS_MAX: usize = 4;
/// An outbox is full at this size: about 4,000 receivers with short names.
const OUTBOX_BYTES_MAX: usize = 256 << 10;
/// The bytes that each receiver counts towards that limit, in addition to its name.
const RECEIVER_BYTES: usize = 48;
/// A batch takes no further receiver once their names have this size, so that the history of its
/// sender's shard can list all of them.
const BATCH_NAMES_BYTES_MAX: usize = 32 << 10;
/// The first batch to a shard may fetch one message for each receiver, but at least this many.
const FIRST_BATCH_SIZE_MIN: usize = 32;
/// A later batch may fetch this many messages for each attempt that the last one has made. What a
/// batch leaves is fetched again, so large batches would mostly repeat themselves if the handlers
/// are slow, or change from one message to the next.
const FETCHED_PER_ATTEMPT: usize = 4;
/// An outbox begins no batch after this time, so that its sender's other work gets a turn.
const SENDING_TIME: Duration = Duration::from_millis(500);
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of queues of which it is remembered that they need a single command.
const UNBATCHED_MAX: usize = 32_768;
const UNBATCHED_WEIGHT: usize = 1;
const MAY_FORWARD: bool = true;

/// The receivers in one shard.
struct Destination {
    slots: SlotRange,
    receivers: VecDeque<Bytes>,
}

impl Destination {
    /// Returns how many messages the first batch may fetch.
    fn first_batch_size(&self) -> usize {
        let receiver_count = self.receivers.len();
        receiver_count.clamp(FIRST_BATCH_SIZE_MIN, MESSAGES_MAX)
    }

    /// Takes out the receivers of the next batch, which may fetch `size` messages.
    fn take_batch(&mut self, size: usize) -> Vec<Bytes> {
        let mut batch = Vec::new();
        let mut names_bytes = 0;
        while batch.len() < size
            && names_bytes < BATCH_NAMES_BYTES_MAX
            && let Some(receiver) = self.receivers.pop_front()
        {
            names_bytes += receiver.len();
            batch.push(receiver);
        }
        batch
    }
}

/// Returns how many messages a batch may fetch, given the size and the result of the last one.
fn next_batch_size(last_size: usize, last: &MessagesDelivered) -> usize {
    let attempt_count = last.turns.len().max(1);
    let size = (attempt_count * FETCHED_PER_ATTEMPT).min(MESSAGES_MAX);

    // A batch that has left nothing could perhaps have done more.
    if last.remaining.is_empty() {
        return size.max(last_size);
    }
    size
}

/// The receivers for whom one sender has messages that are due.
#[derive(Default)]
struct Outbox {
    /// By shard.
    destinations: BTreeMap<u32, Destination>,
    bytes: usize,
}

/// The result of sending an outbox.
#[derive(Default)]
struct Sent {
    unbatched: Vec<Unbatched>,
    pause: Duration,
}

/// A sender whose outbox is no longer being sent.
pub(crate) struct Finished {
    pub(crate) sender: Bytes,
    /// How long the sender's messages must wait, for a restore or for its share of a node.
    pub(crate) pause: Duration,
}

/// Whether an outbox takes further receivers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fill {
    HasRoom,
    Full,
}

/// The outboxes of one shard's senders.
pub(crate) struct Batcher {
    router: Arc<Router>,
    shard_id: u32,
    /// Those that the current pass fills, by sender.
    filling: BTreeMap<Bytes, Outbox>,
    sending: JoinSet<Sent>,
    /// The sender of each task in `sending`.
    senders: BTreeMap<Id, Bytes>,
    /// The queues that need a single command, by [`hash_of`], each with [`Unbatched::seed`].
    unbatched: FairCache<Bytes, UNBATCHED_MAX>,
}

fn hash_of(sender: &[u8], receiver: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (sender, receiver).hash(&mut hasher);
    hasher.finish()
}

impl Batcher {
    pub(crate) fn new(router: &Arc<Router>, shard_id: u32) -> Batcher {
        Batcher {
            router: router.clone(),
            shard_id,
            filling: BTreeMap::new(),
            sending: JoinSet::new(),
            senders: BTreeMap::new(),
            unbatched: FairCache::default(),
        }
    }

    /// Whether no outbox is being sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.sending.is_empty()
    }

    /// Whether a batch has left the first message of this queue to a single command.
    pub(crate) fn is_unbatched(&self, queue: &TimerId) -> bool {
        let hash = hash_of(&queue.user, &queue.receiver);
        self.unbatched.get(hash).is_some()
    }

    /// Notes that a queue gets its single command now. Returns the seed for that, which may be
    /// empty.
    pub(crate) fn take_seed(&mut self, queue: &TimerId) -> Bytes {
        let hash = hash_of(&queue.user, &queue.receiver);
        let seed = self.unbatched.get(hash).cloned();
        self.unbatched.remove(hash);
        seed.unwrap_or_default()
    }

    /// Gives a sender an outbox for the current pass, unless it has one, or too many others do.
    pub(crate) fn open_outbox(&mut self, sender: &Bytes) {
        let is_sending = self.senders.values().any(|other| other == sender);
        if !is_sending && self.filling.len() + self.senders.len() < SENDERS_MAX {
            self.filling.entry(sender.clone()).or_default();
        }
    }

    /// Puts a queue into its sender's outbox. Returns `None` if the sender has none.
    pub(crate) fn add(&mut self, queue: &TimerId) -> Result<Option<Fill>, Failure> {
        let Some(outbox) = self.filling.get_mut(&queue.user) else {
            return Ok(None);
        };

        let slot = SlotRange::of_key(&queue.receiver).first;
        let (shard_id, slots) = self.router.shard_map()?.find(slot);
        let destination = outbox.destinations.entry(shard_id).or_insert(Destination {
            slots,
            receivers: VecDeque::new(),
        });
        destination.receivers.push_back(queue.receiver.clone());

        outbox.bytes += RECEIVER_BYTES + queue.receiver.len();
        if outbox.bytes >= OUTBOX_BYTES_MAX {
            return Ok(Some(Fill::Full));
        }
        Ok(Some(Fill::HasRoom))
    }

    /// Begins to send the outboxes that the current pass has filled. Returns their senders.
    pub(crate) fn send(&mut self) -> Vec<Bytes> {
        let mut senders = Vec::new();
        for (sender, outbox) in std::mem::take(&mut self.filling) {
            let sending = Sending {
                router: self.router.clone(),
                home_id: self.shard_id,
                sender: sender.clone(),
                until: Instant::now() + SENDING_TIME,
                sent: Sent::default(),
            };
            let task = self.sending.spawn(sending.send(outbox));
            self.senders.insert(task.id(), sender.clone());
            senders.push(sender);
        }
        senders
    }

    /// Returns the next sender whose outbox has been sent; `None` if there is none by `until`, and
    /// at once if the batcher is idle. `now_ms` is the shard's time.
    pub(crate) async fn next_finished(&mut self, until: Instant, now_ms: u64) -> Option<Finished> {
        let joined = match self.sending.try_join_next_with_id() {
            Some(joined) => joined,
            None if Instant::now() >= until => return None,
            None => tokio::time::timeout_at(until, self.sending.join_next_with_id())
                .await
                .ok()??,
        };
        let (task_id, sent) = joined.unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "sending a batch of messages panicked; this is a bug in Cirrus, please report it"
            );
            (error.id(), Sent::default())
        });

        let sender = self.senders.remove(&task_id)?;
        let tenant = Tenant::of_user(&sender);
        for queue in sent.unbatched {
            let hash = hash_of(&sender, &queue.receiver);
            // The seed is copied, since a slice would keep the whole reply in memory.
            let seed = Bytes::copy_from_slice(&queue.seed);
            self.unbatched
                .insert(tenant, hash, seed, UNBATCHED_WEIGHT, now_ms);
        }
        Some(Finished {
            sender,
            pause: sent.pause,
        })
    }
}

/// Sends one outbox. Its batches go one after another, since each locks the sender.
struct Sending {
    router: Arc<Router>,
    /// The sender's shard.
    home_id: u32,
    sender: Bytes,
    until: Instant,
    sent: Sent,
}

impl Sending {
    async fn send(mut self, outbox: Outbox) -> Sent {
        // The order is random, so that the time does not run out on the same shards each time.
        let mut destinations = Vec::from_iter(outbox.destinations);
        destinations.sort_by_cached_key(|_| rand::random::<u64>());

        for (shard_id, mut destination) in destinations {
            let mut size = destination.first_batch_size();
            while !destination.receivers.is_empty() {
                if Instant::now() >= self.until || !self.sent.pause.is_zero() {
                    return self.sent;
                }
                size = self.send_batch(shard_id, &mut destination, size).await;
            }
        }
        self.sent
    }

    /// Sends a destination a batch of up to `size` messages, and returns the size for the next one.
    /// If batches do not get far there, leaves all its receivers to single commands.
    async fn send_batch(
        &mut self,
        shard_id: u32,
        destination: &mut Destination,
        size: usize,
    ) -> usize {
        let batch = DeliverMessages {
            sender: self.sender.clone(),
            receivers: destination.take_batch(size),
            slots: Some(destination.slots),
            messages_max: size as u32,
        };
        let delivered = match self.execute(shard_id, batch.clone()).await {
            Ok(delivered) => delivered,
            // A single command finds out whose failure this is, and records it.
            Err(failure) => {
                log_failure(shard_id, "delivering a batch of messages", &failure);
                destination.receivers.extend(batch.receivers);
                self.give_up(destination);
                return size;
            }
        };

        for turn in &delivered.turns {
            report_turn(self.home_id, "message", turn);
            let pause = Duration::from_millis(turn.pause_ms);
            self.sent.pause = self.sent.pause.max(pause);
        }

        let next_size = next_batch_size(size, &delivered);
        let is_mostly_unbatched = delivered.unbatched.len() > delivered.turns.len();
        self.sent.unbatched.extend(delivered.unbatched);
        destination.receivers.extend(delivered.remaining);
        if is_mostly_unbatched {
            self.give_up(destination);
        }
        next_size
    }

    fn give_up(&mut self, destination: &mut Destination) {
        for receiver in destination.receivers.drain(..) {
            self.sent.unbatched.push(Unbatched {
                receiver,
                seed: Bytes::new(),
            });
        }
    }

    async fn execute(
        &self,
        shard_id: u32,
        batch: DeliverMessages,
    ) -> Result<MessagesDelivered, Failure> {
        let command = Command::own(batch.into());
        let deadline = Instant::now() + BATCH_TIMEOUT;
        let routed = self
            .router
            .command(shard_id, command, deadline, MAY_FORWARD)
            .await?;
        routed.value.reply.kind.try_into()
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::TimerTurn;

    use super::*;

    /// Sends one queue in batches that each end after `attempts_max` attempts. Returns how many
    /// messages each of them has fetched.
    fn fetched_counts(mut waiting_count: usize, attempts_max: usize) -> Vec<usize> {
        let mut counts = Vec::new();
        let mut size = FIRST_BATCH_SIZE_MIN;
        while waiting_count > 0 {
            let fetched_count = size.min(waiting_count);
            let attempt_count = fetched_count.min(attempts_max);
            waiting_count -= attempt_count;
            counts.push(fetched_count);

            let delivered = MessagesDelivered {
                turns: vec![TimerTurn::default(); attempt_count],
                remaining: vec![Bytes::from("bob")],
                ..MessagesDelivered::default()
            };
            size = next_batch_size(size, &delivered);
        }
        counts
    }

    #[test]
    fn batches_fetch_little_more_than_they_deliver() {
        let fetched_count: usize = fetched_counts(1000, 1).iter().sum();
        assert!(fetched_count < 5000, "{fetched_count} were fetched");
    }

    #[test]
    fn batches_grow_while_they_deliver_all_that_they_fetch() {
        assert_eq!(fetched_counts(700, MESSAGES_MAX), [32, 128, 256, 256, 28]);
    }
}
