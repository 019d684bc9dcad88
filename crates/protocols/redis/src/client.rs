//! What other connections can see of a connection, and do to it.

use std::sync::Arc;

use cirrus_limiter::Reservation;
use cirrus_redis_commands::Reply;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::backend::Backend;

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
    messages: Mutex<Option<(Vec<u8>, Reservation)>>,
}

#[derive(Default)]
pub(crate) struct Details {
    pub(crate) name: String,
    pub(crate) library_name: String,
    pub(crate) library_version: String,
    pub(crate) database: i64,
    pub(crate) resp3: bool,
    pub(crate) last_command: Option<(&'static str, Instant)>,
    /// How many it has of each family.
    pub(crate) subscriptions: [usize; 3],
    /// Ends its blocking command with a reply. It is closed once that has ended.
    pub(crate) unblock: Option<oneshot::Sender<Reply>>,
}

impl Client {
    pub(crate) fn new(id: u64, address: String) -> Arc<Client> {
        let (details, killed, has_messages, messages) = Default::default();
        Arc::new(Client {
            id,
            address,
            details,
            killed,
            has_messages,
            connected: Instant::now(),
            messages: Mutex::new(Some(messages)),
        })
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.details
            .lock()
            .unblock
            .as_ref()
            .is_some_and(|unblock| !unblock.is_closed())
    }

    pub(crate) fn is_subscriber(&self) -> bool {
        self.details.lock().subscriptions != [0; 3]
    }

    /// Never waits for the client.
    pub(crate) fn send(&self, backend: &dyn Backend, message: &Reply) {
        let resp3 = self.details.lock().resp3;
        let mut messages = self.messages.lock();
        let Some((unsent, reservation)) = &mut *messages else {
            return;
        };
        message.encode(resp3, unsent);
        if unsent.len() > MESSAGE_BYTES_MAX || backend.reserve(reservation, unsent.len()).is_err() {
            *messages = None;
            self.killed.notify_one();
        }
        self.has_messages.notify_one();
    }

    pub(crate) fn take_messages(&self, output: &mut Vec<u8>) {
        output.append(
            &mut self
                .messages
                .lock()
                .as_mut()
                .map(std::mem::take)
                .unwrap_or_default()
                .0,
        );
    }

    /// Returns its line in CLIENT LIST. The fields from `multi` to `tot-mem` are not measured, but
    /// redis-py 5 fails without them.
    pub(crate) fn describe(&self) -> String {
        let flags = if self.is_blocked() {
            'b'
        } else if self.is_subscriber() {
            'P'
        } else {
            'N'
        };
        let Details {
            name,
            library_name,
            library_version,
            database,
            resp3,
            last_command,
            subscriptions,
            ..
        } = &*self.details.lock();
        let (command, used) = last_command.unwrap_or(("NULL", self.connected));
        let [sub, psub, ssub] = subscriptions;
        let Client { id, address, .. } = self;
        let age = self.connected.elapsed().as_secs();
        let idle = used.elapsed().as_secs();
        let resp = 2 + u8::from(*resp3);
        format!(
            "id={id} addr={address} name={name} age={age} idle={idle} flags={flags} db={database} \
             sub={sub} psub={psub} ssub={ssub} multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 \
             omem=0 tot-mem=0 cmd={command} resp={resp} lib-name={library_name} \
             lib-ver={library_version}\n"
        )
    }
}
