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
use parking_lot::Mutex;

use super::index::{Interest, SubscriberIndex};
use super::unsent::{Entries, memory_bytes};

/// Maximum size of the entries that are kept, apart from the newest one.
const KEPT_BYTES_MAX: usize = 2 << 20;
/// Maximum number of entries that wait for one subscriber.
const PENDING_MAX: usize = 256;

pub(super) struct ShardFeed(Mutex<State>);

struct State {
    /// After the last entry that was published.
    position: LogCursor,
    /// Why no more entries come.
    failure: Option<Failure>,
    /// The newest entries that concern somebody.
    kept: VecDeque<Arc<LoggedProposal>>,
    kept_bytes: usize,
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
            kept: Default::default(),
            kept_bytes: 0,
            index: Default::default(),
            inboxes: Default::default(),
            last_id: 0,
        })))
    }

    /// Returns `None` if the feed has ended.
    pub(super) fn subscribe(self: &Arc<Self>, interest: Interest) -> Option<Subscriber> {
        let state = &mut *self.0.lock();
        state.failure.is_none().then(|| {
            state.last_id += 1;
            state.index.insert(&interest, state.last_id);
            let inbox = Inbox {
                after_index: state.position.index,
                pending: VecDeque::new(),
                waker: None,
            };
            state.inboxes.insert(state.last_id, inbox);
            Subscriber {
                feed: self.clone(),
                id: state.last_id,
                interest,
            }
        })
    }

    /// Adds the entries that follow the last ones, and wakes the subscribers that they concern.
    pub(super) fn publish(&self, mut segment: LogSegment) {
        let State {
            position,
            kept,
            kept_bytes,
            index,
            inboxes,
            ..
        } = &mut *self.0.lock();
        for entry in std::mem::take(&mut segment.entries) {
            let Some(proposal) = &entry.proposal else {
                continue;
            };
            // Everybody must learn of a split, in order to follow the new shard.
            let concerned: Vec<u64> = match proposal.new_shard_head {
                Some(_) => inboxes.keys().copied().collect(),
                None => index.concerned_by(proposal).collect(),
            };
            if concerned.is_empty() {
                continue;
            }
            for id in concerned {
                inboxes
                    .entry(id)
                    .and_modify(|inbox| inbox.push(entry.index));
            }
            while let Some(oldest) = kept.pop_front_if(|_| *kept_bytes > KEPT_BYTES_MAX) {
                *kept_bytes -= memory_bytes(&oldest);
            }
            *kept_bytes += memory_bytes(&entry);
            kept.push_back(Arc::new(entry));
        }
        position.finish(&segment);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.lock().failure.is_some()
    }

    /// Ends the feed, and tells all subscribers.
    pub(super) fn fail(&self, failure: Failure) {
        let mut state = self.0.lock();
        state.failure.get_or_insert(failure);
        state
            .inboxes
            .values_mut()
            .filter_map(|inbox| inbox.waker.take())
            .for_each(Waker::wake);
    }
}

impl Inbox {
    fn push(&mut self, index: u64) {
        let is_full = self.pending.len() == PENDING_MAX;
        if let Some(lost) = self.pending.pop_front_if(|_| is_full) {
            self.after_index = lost;
        }
        self.pending.push_back(index);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

impl State {
    /// Returns a subscriber's inbox without the entries up to `index`. Returns `None` if it lacks
    /// some of the later ones.
    fn inbox_after(&mut self, id: u64, index: u64) -> Option<&mut Inbox> {
        let inbox = self.inboxes.get_mut(&id)?;
        let oldest = self.kept.front().map_or(0, |oldest| oldest.index);
        while let Some(gone) = inbox
            .pending
            .pop_front_if(|pending| *pending <= index || *pending < oldest)
        {
            inbox.after_index = gone;
        }
        (inbox.after_index <= index).then_some(inbox)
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

    /// Waits until there is more to do than to move a cursor.
    pub(super) fn wait(&self, cursor: &LogCursor) -> impl Future<Output = ()> + use<> {
        let feed = self.feed.clone();
        let id = self.id;
        let index = cursor.index;
        poll_fn(move |context| {
            let mut state = feed.0.lock();
            let runs = state.failure.is_none();
            match state.inbox_after(id, index) {
                Some(inbox) if runs && inbox.pending.is_empty() => {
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
        state.failure.clone().map_or(Ok(()), Err)?;
        let Some(pending) = state
            .inbox_after(self.id, cursor.index)
            .map(|inbox| inbox.pending.clone())
        else {
            return Ok(None);
        };
        let find = |index| {
            state
                .kept
                .get(state.kept.partition_point(|entry| entry.index < index))
                .cloned()
        };
        Ok(Some(Entries {
            end: LogSegment::empty_at(&state.position),
            entries: pending.into_iter().filter_map(find).collect(),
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
        for (value_bytes, count) in [(1, 2 * PENDING_MAX as u64), (KEPT_BYTES_MAX / 3, 10)] {
            let feed = ShardFeed::new(at(0));
            let [slow, quick] = [(); 2].map(|()| feed.subscribe(Interest::Everything).unwrap());
            for index in 1..=count {
                publish(&feed, index, put("key", value_bytes));
                assert_eq!(pending(&quick, index - 1), Some(vec![index]));
            }
            assert!(feed.0.lock().kept_bytes < 2 * KEPT_BYTES_MAX);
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
}
