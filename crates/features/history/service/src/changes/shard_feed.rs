//! The newest entries of one shard, for all subscribers on this node.
//!
//! ```text
//!   the replica's apply ─┐                       ┌─► subscriber: entries 17, 19
//!   (or another node)    └─► ShardFeed ─► index ─┼─► subscriber: nothing, and is not woken
//!                            keeps 17, 19        └─► subscriber: has fallen behind, and reads the log
//! ```
//!
//! The feed never waits for a subscriber. It keeps a bounded number of bytes for all of them
//! together; whoever needs more reads the log.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LogCursor, LogSegment, LoggedProposal};
use metrics::Gauge;
use parking_lot::Mutex;

use super::index::{Interest, SubscriberIndex};
use super::unsent::{Entries, memory_bytes};

/// Maximum size of the entries that are kept, apart from the newest one.
const RECENT_BYTES_MAX: usize = 2 << 20;
/// Maximum number of entries that wait for one subscriber.
const PENDING_MAX: usize = 256;

pub(super) struct ShardFeed(Mutex<State>);

struct State {
    /// After the last entry that was published.
    position: LogCursor,
    /// Why no more entries come.
    failure: Option<Failure>,
    /// The newest entries that concern somebody.
    recent: VecDeque<Arc<LoggedProposal>>,
    recent_bytes: usize,
    /// The sum of `recent_bytes` over the node's feeds.
    memory_gauge: Gauge,
    index: SubscriberIndex,
    inboxes: BTreeMap<u64, Inbox>,
    last_id: u64,
}

struct Inbox {
    /// `pending` has all entries after this one that concern the subscriber, unless it has passed
    /// them.
    after_index: u64,
    pending: VecDeque<u64>,
    waker: Option<Waker>,
}

/// A subscription's place in one feed.
pub(super) struct Subscriber {
    feed: Arc<ShardFeed>,
    id: u64,
    interest: Interest,
}

impl ShardFeed {
    /// Creates a feed whose first entry is the one after a cursor.
    pub(super) fn new(position: LogCursor) -> Arc<ShardFeed> {
        Arc::new(ShardFeed(Mutex::new(State {
            position,
            failure: None,
            recent: Default::default(),
            recent_bytes: 0,
            memory_gauge: metrics::gauge!("cirrus_memory_bytes", "use" => "change_feeds"),
            index: Default::default(),
            inboxes: Default::default(),
            last_id: 0,
        })))
    }

    /// Returns `None` if the feed has ended.
    pub(super) fn subscribe(self: &Arc<Self>, interest: Interest) -> Option<Subscriber> {
        let state = &mut *self.0.lock();
        if state.failure.is_some() {
            return None;
        }

        state.last_id += 1;
        let id = state.last_id;
        state.index.insert(&interest, id);
        let inbox = Inbox {
            after_index: state.position.index,
            pending: VecDeque::new(),
            waker: None,
        };
        state.inboxes.insert(id, inbox);
        Some(Subscriber {
            feed: self.clone(),
            id,
            interest,
        })
    }

    /// Adds the entries that follow the last ones, and wakes the subscribers that they concern.
    pub(super) fn publish(&self, mut segment: LogSegment) {
        let state = &mut *self.0.lock();
        for entry in std::mem::take(&mut segment.entries) {
            let concerned = state.concerned_by(&entry);
            if concerned.is_empty() {
                continue;
            }
            for id in concerned {
                if let Some(inbox) = state.inboxes.get_mut(&id) {
                    inbox.push(entry.index);
                }
            }
            state.remember(entry);
        }
        state.position.finish(&segment);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.lock().failure.is_some()
    }

    /// Ends the feed, and tells all subscribers.
    pub(super) fn fail(&self, failure: Failure) {
        let mut state = self.0.lock();
        state.failure.get_or_insert(failure);
        for inbox in state.inboxes.values_mut() {
            inbox.wake();
        }
    }
}

impl Inbox {
    /// Adds an entry's index, and wakes the subscriber. A full inbox loses its oldest one.
    fn push(&mut self, index: u64) {
        if self.pending.len() == PENDING_MAX
            && let Some(lost_index) = self.pending.pop_front()
        {
            self.after_index = lost_index;
        }
        self.pending.push_back(index);
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl State {
    /// Returns the ids of the subscribers that an entry concerns.
    fn concerned_by(&self, entry: &LoggedProposal) -> Vec<u64> {
        let Some(proposal) = &entry.proposal else {
            return Vec::new();
        };
        // Everybody must learn of a split, in order to follow the new shard.
        if proposal.new_shard_head.is_some() {
            return self.inboxes.keys().copied().collect();
        }
        self.index.concerned_by(proposal).collect()
    }

    /// Adds an entry to the recent ones, after dropping the oldest down to the limit.
    fn remember(&mut self, entry: LoggedProposal) {
        while self.recent_bytes > RECENT_BYTES_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            let freed_bytes = memory_bytes(&oldest);
            self.recent_bytes -= freed_bytes;
            self.memory_gauge.decrement(freed_bytes as f64);
        }

        let added_bytes = memory_bytes(&entry);
        self.recent_bytes += added_bytes;
        self.memory_gauge.increment(added_bytes as f64);
        self.recent.push_back(Arc::new(entry));
    }

    /// Returns the first recent entry from an index on.
    fn recent_entry(&self, index: u64) -> Option<Arc<LoggedProposal>> {
        let position = self.recent.partition_point(|entry| entry.index < index);
        self.recent.get(position).cloned()
    }

    /// Removes the entries up to `index` from a subscriber's inbox, and those that the feed no
    /// longer has. Returns the inbox, unless it lacks some of the entries after `index`.
    fn inbox_after(&mut self, id: u64, index: u64) -> Option<&mut Inbox> {
        let inbox = self.inboxes.get_mut(&id)?;
        let oldest_index = self.recent.front().map_or(0, |oldest| oldest.index);
        while let Some(removed_index) = inbox
            .pending
            .pop_front_if(|pending| *pending <= index || *pending < oldest_index)
        {
            inbox.after_index = removed_index;
        }

        let is_complete = inbox.after_index <= index;
        is_complete.then_some(inbox)
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.memory_gauge.decrement(self.recent_bytes as f64);
    }
}

impl Subscriber {
    /// Whether the feed has everything after a cursor that concerns the subscriber.
    pub(super) fn covers(&self, cursor: &LogCursor) -> bool {
        self.feed
            .0
            .lock()
            .inbox_after(self.id, cursor.index)
            .is_some()
    }

    /// Waits until an entry after a cursor concerns the subscriber, the subscriber has fallen
    /// behind, or the feed has ended.
    pub(super) fn wait(&self, cursor: &LogCursor) -> impl Future<Output = ()> + use<> {
        let feed = self.feed.clone();
        let id = self.id;
        let index = cursor.index;
        poll_fn(move |context| {
            let mut state = feed.0.lock();
            let is_running = state.failure.is_none();
            match state.inbox_after(id, index) {
                Some(inbox) if is_running && inbox.pending.is_empty() => {
                    inbox.waker = Some(context.waker().clone());
                    Poll::Pending
                }
                _ => Poll::Ready(()),
            }
        })
    }

    /// Returns the entries after a cursor that concern the subscriber; `None` if it has fallen
    /// behind.
    ///
    /// # Errors
    /// The failure that has ended the feed.
    pub(super) fn entries_after(&self, cursor: &LogCursor) -> Result<Option<Entries>, Failure> {
        let mut state = self.feed.0.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        let Some(inbox) = state.inbox_after(self.id, cursor.index) else {
            return Ok(None);
        };

        let pending = inbox.pending.clone();
        let entries = pending
            .into_iter()
            .filter_map(|index| state.recent_entry(index))
            .collect();
        Ok(Some(Entries {
            entries,
            end: LogSegment::empty_at(&state.position),
        }))
    }

    /// Moves a cursor past the entries that do not concern the subscriber, if no others wait.
    pub(super) fn skip(&self, cursor: &mut LogCursor) {
        let mut state = self.feed.0.lock();
        if state
            .inbox_after(self.id, cursor.index)
            .is_some_and(|inbox| inbox.pending.is_empty())
        {
            cursor.finish(&LogSegment::empty_at(&state.position));
        }
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut state = self.feed.0.lock();
        state.inboxes.remove(&self.id);
        state.index.remove(&self.interest, self.id);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicU64, Ordering};

    use cirrus_kv::effect;
    use cirrus_proto::internal::v1::{Effect, Proposal, Table};
    use futures::FutureExt as _;

    use super::*;

    fn at(index: u64) -> LogCursor {
        LogCursor {
            index,
            ..LogCursor::default()
        }
    }

    fn publish(feed: &ShardFeed, index: u64, proposal: Proposal) {
        let entries = vec![LoggedProposal {
            index,
            proposal: Some(proposal),
        }];
        feed.publish(LogSegment {
            entries,
            ..LogSegment::empty_at(&at(index))
        });
    }

    fn put(key: &'static str, value_bytes: usize) -> Proposal {
        Proposal {
            effects: vec![effect::put(
                Table::Data,
                key.into(),
                vec![0; value_bytes].into(),
            )],
            ..Proposal::default()
        }
    }

    fn pending(subscriber: &Subscriber, after_index: u64) -> Option<Vec<u64>> {
        Some(
            subscriber
                .entries_after(&at(after_index))
                .unwrap()?
                .entries
                .iter()
                .map(|entry| entry.index)
                .collect(),
        )
    }

    #[test]
    fn only_a_split_wakes_a_subscriber_whose_keys_nobody_writes() {
        let feed = ShardFeed::new(at(10));
        let [idle, busy] =
            ["idle", "busy"].map(|prefix| feed.subscribe(Interest::Prefix(prefix.into())).unwrap());
        (11..=13).for_each(|index| {
            publish(
                &feed,
                index,
                put(if index == 12 { "other" } else { "busy" }, 1),
            )
        });
        assert!(
            idle.wait(&at(10)).now_or_never().is_none()
                && busy.wait(&at(10)).now_or_never().is_some()
        );
        let mut cursors = [at(10); 2];
        idle.skip(&mut cursors[0]);
        busy.skip(&mut cursors[1]);
        assert_eq!(cursors.map(|cursor| cursor.index), [13, 10]);
        assert_eq!(
            (pending(&busy, 9), pending(&busy, 10)),
            (None, Some(vec![11, 13]))
        );
        publish(
            &feed,
            14,
            Proposal {
                new_shard_head: Some(Effect::default()),
                ..Proposal::default()
            },
        );
        assert_eq!(pending(&idle, 13), Some(vec![14]));
    }

    #[test]
    fn a_slow_subscriber_costs_bounded_memory_and_learns_that_it_has_fallen_behind() {
        for (value_bytes, count) in [(1, 2 * PENDING_MAX as u64), (RECENT_BYTES_MAX / 3, 10)] {
            let feed = ShardFeed::new(at(0));
            let [slow, quick] = [(); 2].map(|()| feed.subscribe(Interest::Everything).unwrap());
            for index in 1..=count {
                publish(&feed, index, put("key", value_bytes));
                assert_eq!(pending(&quick, index - 1), Some(vec![index]));
            }
            assert!(feed.0.lock().recent_bytes < 2 * RECENT_BYTES_MAX);
            let mut cursor = at(0);
            slow.skip(&mut cursor);
            assert_eq!((pending(&slow, 0), cursor.index), (None, 0));
            assert_eq!(
                pending(&slow, count - 2),
                Some(vec![count - 1, count]),
                "it can return"
            );
        }
    }

    #[test]
    fn the_metric_counts_entries_only_while_the_feed_keeps_them() {
        let gauge_bits = Arc::new(AtomicU64::new(0));
        let reported_bytes = || f64::from_bits(gauge_bits.load(Ordering::Relaxed)) as i64;
        let feed = ShardFeed::new(at(0));
        feed.0.lock().memory_gauge = Gauge::from_arc(gauge_bits.clone());
        let subscriber = feed.subscribe(Interest::Everything).unwrap();

        for index in 1..=10 {
            publish(&feed, index, put("key", RECENT_BYTES_MAX / 3));
        }
        let limit = RECENT_BYTES_MAX as i64;
        assert!((limit..2 * limit).contains(&reported_bytes()));

        drop(subscriber);
        drop(feed);
        assert_eq!(reported_bytes(), 0);
    }
}
