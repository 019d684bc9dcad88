//! The blocked clients. A change wakes the one that has waited longest, who wakes the next when it
//! leaves. A stream wakes all its readers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisWaiter;
use cirrus_proto::v1::{KeyValuePair, RedisWait, ValueType};
use cirrus_redis_commands::RENEWAL_PERIOD;
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A client that leaves wakes at most this many others.
const WOKEN_MAX: usize = 64;

pub(crate) struct Waiters {
    queues: Mutex<Queues>,
    /// Stands for these clients on the leaders.
    origin: u64,
    created: Instant,
}

impl Default for Waiters {
    fn default() -> Self {
        Waiters {
            queues: Mutex::default(),
            origin: rand::random(),
            created: Instant::now(),
        }
    }
}

#[derive(Default)]
struct Queues {
    /// A key without waiters has no entry.
    by_key: HashMap<Bytes, Queue>,
    last_number: u64,
}

/// The clients that wait for one key.
#[derive(Default)]
struct Queue {
    waiters: BTreeMap<Place, Arc<Notify>>,
    /// How many have left since one has last found nothing. As many are woken at once, so that they
    /// share requests while the key has enough for all.
    departures: usize,
}

/// The clients that want the same type are neighbours in a queue, in the order of their tickets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    value_type: ValueType,
    ticket: u64,
    /// Two leaders may have given out the same ticket.
    number: u64,
}

impl Queue {
    /// Returns the clients that want a type, beginning with the one that has waited longest.
    fn waiting_for(&self, value_type: ValueType) -> impl Iterator<Item = (&Place, &Arc<Notify>)> {
        let start = Place {
            value_type,
            ticket: 0,
            number: 0,
        };
        let end = Place {
            value_type,
            ticket: u64::MAX,
            number: 0,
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
    /// Returns the name by which a leader will know a blocking command.
    pub(crate) fn new_identity(&self) -> RedisWaiter {
        let mut queues = self.queues.lock();
        queues.last_number += 1;
        RedisWaiter {
            origin: self.origin,
            number: queues.last_number,
            ..RedisWaiter::default()
        }
    }

    /// Returns when to renew a place that was just confirmed: in about one period, and together
    /// with the other clients, so that they share requests.
    pub(crate) fn next_renewal(&self) -> Instant {
        let periods = self.created.elapsed().div_duration_f64(RENEWAL_PERIOD);
        self.created + RENEWAL_PERIOD * (periods.round() as u32 + 1)
    }

    pub(crate) fn add<'w>(&'w self, wait: &'w RedisWait, number: u64) -> Waiter<'w> {
        let mut queues = self.queues.lock();
        let place = Place {
            value_type: wait.value_type(),
            ticket: wait.ticket,
            number,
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

impl Waiter<'_> {
    pub(crate) fn note_nothing_found(&self) {
        let mut queues = self.waiters.queues.lock();
        for key in self.keys {
            if let Some(queue) = queues.by_key.get_mut(key) {
                queue.departures = 0;
            }
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.queues.lock();
        let value_type = self.place.value_type;

        for key in self.keys {
            let Some(queue) = queues.by_key.get_mut(key) else {
                continue;
            };
            queue.waiters.remove(&self.place);
            if queue.waiters.is_empty() {
                queues.by_key.remove(key);
                continue;
            }
            queue.departures += 1;

            // Changes wake only the first waiter. If that was this client, wake the next, since
            // the key may have elements left.
            if value_type != ValueType::Stream
                && let Some((next, _)) = queue.waiting_for(value_type).next()
                && *next > self.place
            {
                let count = queue.departures.min(WOKEN_MAX);
                for (_, changed) in queue.waiting_for(value_type).take(count) {
                    changed.notify_one();
                }
            }
        }
    }
}
