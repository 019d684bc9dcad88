//! What other connections can see of a connection, and do to it.

use std::sync::Arc;

use cirrus_limiter::Reservation;
use cirrus_redis_commands::Reply;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::backend::Backend;
use crate::channels::ByFamily;

/// A subscriber that falls further behind is disconnected.
const MESSAGE_BYTES_MAX: usize = 8 << 20;

pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) details: Mutex<Details>,
    pub(crate) killed: Notify,
    pub(crate) has_messages: Notify,
    connected: Instant,
    /// `None` after a message was dropped.
    outbox: Mutex<Option<Outbox>>,
}

/// The messages that the client's connection has not taken yet.
#[derive(Default)]
struct Outbox {
    encoded: Vec<u8>,
    reservation: Reservation,
}

#[derive(Default)]
pub(crate) struct Details {
    pub(crate) name: String,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    pub(crate) database: i64,
    pub(crate) resp3: bool,
    /// Whether it is between MULTI and EXEC.
    pub(crate) is_in_transaction: bool,
    pub(crate) last_command: Option<LastCommand>,
    pub(crate) subscription_counts: ByFamily<usize>,
    /// Ends its blocking command with a reply. It is closed once that has ended.
    pub(crate) unblock: Option<oneshot::Sender<Reply>>,
}

#[derive(Clone, Copy)]
pub(crate) struct LastCommand {
    pub(crate) name: &'static str,
    pub(crate) received: Instant,
}

impl Client {
    pub(crate) fn new(id: u64, address: String) -> Arc<Client> {
        Arc::new(Client {
            id,
            address,
            details: Mutex::default(),
            killed: Notify::new(),
            has_messages: Notify::new(),
            connected: Instant::now(),
            outbox: Mutex::new(Some(Outbox::default())),
        })
    }

    pub(crate) fn is_blocked(&self) -> bool {
        match &self.details.lock().unblock {
            Some(unblock) => !unblock.is_closed(),
            None => false,
        }
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.details.lock().subscription_counts != ByFamily::default()
    }

    /// Queues a published message for this subscriber, without waiting. If its outbox exceeds a
    /// memory limit, drops all queued messages and disconnects the client.
    pub(crate) fn send(&self, backend: &dyn Backend, message: &Reply) {
        let resp3 = self.details.lock().resp3;
        let mut outbox = self.outbox.lock();
        let Some(Outbox {
            encoded,
            reservation,
        }) = &mut *outbox
        else {
            return;
        };

        message.encode(resp3, encoded);
        let fits = encoded.len() <= MESSAGE_BYTES_MAX
            && backend.reserve(reservation, encoded.len()).is_ok();
        if !fits {
            *outbox = None;
            self.killed.notify_one();
        }
        self.has_messages.notify_one();
    }

    /// Moves the waiting messages to the output, and releases their reservation.
    pub(crate) fn take_messages(&self, output: &mut Vec<u8>) {
        if let Some(outbox) = &mut *self.outbox.lock() {
            output.extend_from_slice(&outbox.encoded);
            *outbox = Outbox::default();
        }
    }

    /// Returns its line in CLIENT LIST.
    pub(crate) fn describe(&self) -> String {
        let flags = if self.is_blocked() {
            'b'
        } else if self.is_subscriber() {
            'P'
        } else if self.details.lock().is_in_transaction {
            'x'
        } else {
            'N'
        };

        let Client { id, address, .. } = self;
        let details = self.details.lock();
        let Details {
            name,
            library_name,
            library_version,
            database,
            ..
        } = &*details;
        let ByFamily {
            channels,
            patterns,
            shard_channels,
        } = details.subscription_counts;
        let protocol = if details.resp3 { 3 } else { 2 };

        let last_command = details.last_command.unwrap_or(LastCommand {
            name: "NULL",
            received: self.connected,
        });
        let command = last_command.name;
        let age = self.connected.elapsed().as_secs();
        let idle = last_command.received.elapsed().as_secs();

        format!(
            "id={id} addr={address} name={name} age={age} idle={idle} flags={flags} db={database} \
             sub={channels} psub={patterns} ssub={shard_channels} cmd={command} resp={protocol} \
             lib-name={library_name} lib-ver={library_version}\n"
        )
    }
}
