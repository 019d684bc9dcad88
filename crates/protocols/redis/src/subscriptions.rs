//! One connection's subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Error, Reply, names};

use crate::channels::Family;
use crate::channels::check_name;
use crate::client::Client;
use crate::command::Command;
use crate::feeds::Feed;
use crate::tenant::Tenant;

/// What a subscription counts as, besides its name.
const SUBSCRIPTION_BYTES: usize = 384;
const BYTES_MAX: usize = 32 << 20;

pub(crate) struct Subscriptions {
    tenant: Arc<Tenant>,
    client: Arc<Client>,
    by_family: [BTreeSet<Bytes>; 3],
    bytes: usize,
    reservation: Reservation,
    /// It stays after the last subscription, since some clients subscribe for each job.
    pub(crate) feed: Option<Feed>,
}

impl Subscriptions {
    pub(crate) fn new(tenant: Arc<Tenant>, client: Arc<Client>) -> Self {
        Subscriptions {
            tenant,
            client,
            by_family: Default::default(),
            bytes: 0,
            reservation: Reservation::default(),
            feed: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Runs a command that subscribes or unsubscribes, and returns its confirmations.
    pub(crate) async fn change(
        &mut self,
        command: &Command,
        prefix: &[u8],
    ) -> Result<Vec<Reply>, Error> {
        let family = Family::of(command.spec.name);
        let adds = !command.spec.name.contains("unsub");
        let mut named = command.words[1..].to_vec();
        if adds {
            self.prepare(&named, prefix).await?;
        } else if named.is_empty() {
            named.extend(self.by_family[family as usize].iter().cloned());
        }
        let mut replies = Vec::new();
        for name in named
            .iter()
            .map(Some)
            .chain(named.is_empty().then_some(None))
        {
            name.inspect(|name| self.set(family, Bytes::copy_from_slice(name), adds));
            let counts @ [channels, patterns, shard_channels] =
                self.by_family.each_ref().map(BTreeSet::len);
            self.client.details.lock().subscriptions = counts;
            let count = if family == Family::ShardChannel {
                shard_channels
            } else {
                channels + patterns
            };
            replies.push(Reply::Push(vec![
                command.spec.name.into(),
                name.into(),
                count.into(),
            ]));
        }
        self.tenant
            .backend
            .reserve(&mut self.reservation, self.bytes)?;
        Ok(replies)
    }

    async fn prepare(&mut self, named: &[Bytes], prefix: &[u8]) -> Result<(), Error> {
        let bytes = self.bytes
            + named
                .iter()
                .map(|name| check_name(name).map(|()| name.len() + SUBSCRIPTION_BYTES))
                .sum::<Result<usize, _>>()?;
        if bytes > BYTES_MAX {
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "a connection's subscriptions",
                bytes,
                BYTES_MAX,
            )
            .into());
        }
        let own = if prefix.is_empty() {
            &names::FIRST_DATABASE
        } else {
            prefix
        };
        // As in Redis, a channel is the same in all databases.
        let all = if names::database_of(prefix).is_some() {
            names::ANY_DATABASE
        } else {
            own
        };
        self.feed = Some(
            self.tenant
                .messages
                .follow(
                    &names::stored(names::MESSAGES, all),
                    &names::stored(names::MESSAGES, own),
                )
                .await?,
        );
        Ok(self.tenant.backend.reserve(&mut self.reservation, bytes)?)
    }

    fn set(&mut self, family: Family, name: Bytes, is_subscribed: bool) {
        let own = &mut self.by_family[family as usize];
        let bytes = name.len() + SUBSCRIPTION_BYTES;
        if is_subscribed && own.insert(name.clone()) {
            self.bytes += bytes;
            self.tenant.channels.add(family, name, &self.client);
        } else if !is_subscribed && own.remove(&name) {
            self.bytes -= bytes;
            self.tenant.channels.remove(family, &name, &self.client);
        }
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        for (family, own) in Family::ALL.into_iter().zip(&self.by_family) {
            own.iter()
                .for_each(|name| self.tenant.channels.remove(family, name, &self.client));
        }
        self.client.details.lock().subscriptions = [0; 3];
    }
}
