//! The blocked clients. A change wakes the one that has waited longest, who wakes the next when it
//! leaves. A stream wakes all its readers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::v1::{KeyValuePair, RedisWait, ValueType};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Waiters {
    queues: Mutex<Queues>,
}

#[derive(Default)]
struct Queues {
    /// A key without waiters has no entry.
    by_key: HashMap<Bytes, Queue>,
    last_ticket: u64,
}

/// The clients that wait for one key.
#[derive(Default)]
struct Queue {
    waiters: BTreeMap<Place, Arc<Notify>>,
}

/// The clients that want the same type are neighbours in a queue, in the order of their arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    value_type: ValueType,
    ticket: u64,
}

impl Queue {
    /// Returns the clients that want a type, beginning with the one that has waited longest.
    fn waiting_for(&self, value_type: ValueType) -> impl Iterator<Item = (&Place, &Arc<Notify>)> {
        let start = Place {
            value_type,
            ticket: 0,
        };
        let end = Place {
            value_type,
            ticket: u64::MAX,
        };
        self.waiters.range(start..end)
    }
}

/// A client's places in the queues of its keys.
pub(crate) struct Waiter<'w> {
    waiters: &'w Waiters,
    keys: &'w [Bytes],
    place: Place,
    pub(crate) changed: Arc<Notify>,
}

impl Waiters {
    pub(crate) fn add<'w>(&'w self, wait: &'w RedisWait) -> Waiter<'w> {
        let mut queues = self.queues.lock();
        queues.last_ticket += 1;
        let place = Place {
            value_type: wait.value_type(),
            ticket: queues.last_ticket,
        };

        let changed = Arc::new(Notify::new());
        for key in &wait.keys {
            let queue = queues
                .by_key
                .entry(Bytes::copy_from_slice(key))
                .or_default();
            queue.waiters.insert(place, changed.clone());
        }
        Waiter {
            waiters: self,
            keys: &wait.keys,
            place,
            changed,
        }
    }

    /// Wakes the clients that a changed key may unblock: the one that has waited longest for the
    /// key's type, and all that wait for a stream.
    pub(crate) fn note_change(&self, pair: &KeyValuePair) {
        let queues = self.queues.lock();
        let Some(queue) = queues.by_key.get(&pair.key) else {
            return;
        };

        if let Some((_, changed)) = queue.waiting_for(pair.value_type()).next() {
            changed.notify_one();
        }
        for (_, changed) in queue.waiting_for(ValueType::Stream) {
            changed.notify_one();
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.queues.lock();
        let Place { value_type, ticket } = self.place;

        for key in self.keys {
            let Some(queue) = queues.by_key.get_mut(key) else {
                continue;
            };
            queue.waiters.remove(&self.place);
            if queue.waiters.is_empty() {
                queues.by_key.remove(key);
                continue;
            }

            // Changes wake only the first waiter. If that was this client, wake the next one, since
            // the key may have elements left.
            if value_type != ValueType::Stream
                && let Some((next, changed)) = queue.waiting_for(value_type).next()
                && next.ticket > ticket
            {
                changed.notify_one();
            }
        }
    }
}
