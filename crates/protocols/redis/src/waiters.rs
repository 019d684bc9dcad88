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
pub(crate) struct Waiters(Mutex<Queues>);

#[derive(Default)]
struct Queues {
    /// By key, and then by the wanted type and the ticket.
    by_key: HashMap<Bytes, BTreeMap<(ValueType, u64), Arc<Notify>>>,
    tickets: u64,
}

/// A client's places in the queues of its keys.
pub(crate) struct Waiter<'w> {
    waiters: &'w Waiters,
    wait: &'w RedisWait,
    ticket: u64,
    pub(crate) changed: Arc<Notify>,
}

impl Queues {
    fn wake(&self, key: &[u8], value_type: ValueType, count: usize) {
        let queue = self
            .by_key
            .get(key)
            .into_iter()
            .flat_map(|queue| queue.range((value_type, 0)..(value_type, u64::MAX)));
        queue
            .take(count)
            .for_each(|(_, changed)| changed.notify_one());
    }
}

impl Waiters {
    pub(crate) fn add<'w>(&'w self, wait: &'w RedisWait) -> Waiter<'w> {
        let Queues { by_key, tickets } = &mut *self.0.lock();
        let changed = Arc::<Notify>::default();
        *tickets += 1;
        for key in &wait.keys {
            by_key
                .entry(Bytes::copy_from_slice(key))
                .or_default()
                .insert((wait.value_type(), *tickets), changed.clone());
        }
        Waiter {
            waiters: self,
            wait,
            ticket: *tickets,
            changed,
        }
    }

    pub(crate) fn note_change(&self, pair: &KeyValuePair) {
        let queues = self.0.lock();
        queues.wake(&pair.key, pair.value_type(), 1);
        queues.wake(&pair.key, ValueType::Stream, usize::MAX);
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.0.lock();
        let value_type = self.wait.value_type();
        for key in &self.wait.keys {
            let Some(queue) = queues.by_key.get_mut(key) else {
                continue;
            };
            queue.remove(&(value_type, self.ticket));
            if queue.is_empty() {
                queues.by_key.remove(key);
            } else if value_type != ValueType::Stream
                && queue
                    .range((value_type, 0)..(value_type, self.ticket))
                    .next()
                    .is_none()
            {
                queues.wake(key, value_type, 1);
            }
        }
    }
}
