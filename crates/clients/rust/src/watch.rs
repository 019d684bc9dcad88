//! Receives the changes of keys.

use bytes::Bytes;
use cirrus_proto::v1::WatchRequest;

use crate::raw::{Changes, RawClient};
use crate::{ClientError, Entry, Result};

/// What has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The key has got a value.
    Put(Entry),
    /// The key was removed, or its value has expired.
    Delete(Bytes),
}

impl Event {
    /// Returns the key.
    pub fn key(&self) -> &Bytes {
        match self {
            Event::Put(entry) => &entry.key,
            Event::Delete(key) => key,
        }
    }
}

/// The changes that [`Client::watch`](crate::Client::watch) reports. Each comes once, even if nodes
/// fail, and those of one key come in the order in which they happened.
#[must_use = "dropping a watch ends it"]
pub struct Watch {
    changes: Changes,
    position: String,
}

impl Watch {
    pub(crate) async fn open(client: &RawClient, request: WatchRequest) -> Result<Watch> {
        let position = request.position.clone();
        let changes = client.watch(request);
        let mut watch = Watch { changes, position };
        // The first message never has changes. It shows that the stream is established.
        watch.receive().await?;
        Ok(watch)
    }

    /// Waits for the next events, and returns at least one. The events of one atomic write are
    /// returned together. Fails if no node serves the watch for as long as the client's timeout; a
    /// later call tries again, and misses nothing. Nor does dropping the future.
    pub async fn next(&mut self) -> Result<Vec<Event>> {
        loop {
            let events = self.receive().await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Returns the position after the events that [`Watch::next`] has returned, for
    /// [`Client::watch_from`](crate::Client::watch_from).
    pub fn position(&self) -> &str {
        &self.position
    }

    /// Returns the events of the next message, which may have none, and moves the position.
    async fn receive(&mut self) -> Result<Vec<Event>> {
        let message = self.changes.next().await?.ok_or_else(|| {
            ClientError::malformed_answer(
                "ended the watch unexpectedly; start a new watch from the last position",
            )
        })?;
        self.position = message.position;

        let mut events = Vec::new();
        for changed in message.changes.into_iter().flat_map(|change| change.keys) {
            let pair = changed.pair.unwrap_or_default();
            if changed.removed {
                events.push(Event::Delete(pair.key));
            } else {
                events.push(Event::Put(Entry::from_pair(pair)));
            }
        }
        Ok(events)
    }
}
