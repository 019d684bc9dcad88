//! One connection's subscriptions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_limiter::Reservation;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Error, Reply, names};

use crate::channels::{ByFamily, Family};
use crate::client::Client;
use crate::command::Command;
use crate::feeds::Feed;
use crate::listeners::Registration;
use crate::matching;
use crate::tenant::Tenant;

/// What a subscription counts as, besides its name.
const SUBSCRIPTION_BYTES: usize = 384;
const BYTES_MAX: usize = 32 << 20;

pub(crate) struct Subscriptions {
    tenant: Arc<Tenant>,
    client: Arc<Client>,
    names: ByFamily<BTreeSet<Bytes>>,
    /// What all subscriptions count as. It is 0 exactly if there are none.
    bytes: usize,
    reservation: Reservation,
    /// It stays after the last subscription, since some clients subscribe for each job.
    pub(crate) feed: Option<Feed>,
    /// Lets publishers count the subscribers that the feed serves.
    registration: Option<Registration>,
}

impl Subscriptions {
    pub(crate) fn new(tenant: Arc<Tenant>, client: Arc<Client>) -> Self {
        Subscriptions {
            tenant,
            client,
            names: ByFamily::default(),
            bytes: 0,
            reservation: Reservation::default(),
            feed: None,
            registration: None,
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
        let outcome = if command.unsubscribes() {
            Ok(self.unsubscribe(command))
        } else {
            self.prepare(command.arguments(), prefix).await?;
            self.try_subscribe(command)
        };

        let backend = &self.tenant.backend;
        backend.reserve(&mut self.reservation, self.bytes)?;
        outcome
    }

    /// Checks the limits for further subscriptions, and makes sure that their messages will arrive.
    async fn prepare(&mut self, new_names: &[Bytes], prefix: &[u8]) -> Result<(), Error> {
        let mut bytes = self.bytes;
        for name in new_names {
            matching::check_length(name)?;
            bytes += name.len() + SUBSCRIPTION_BYTES;
        }
        let subject = "a connection's subscriptions";
        Failure::check_size(Reason::ResultTooLarge, subject, bytes, BYTES_MAX)?;

        let feed = self.follow_messages(prefix).await?;
        self.registration = Some(Registration::new(&self.tenant, &feed.prefix));
        self.feed = Some(feed);

        self.tenant.backend.reserve(&mut self.reservation, bytes)?;
        Ok(())
    }

    async fn follow_messages(&self, prefix: &[u8]) -> Result<Feed, Failure> {
        // The messages of a Redis Cluster are stored with database 0.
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

        let wide = names::stored(names::MESSAGES, all);
        let narrow = names::stored(names::MESSAGES, own);
        self.tenant.messages.follow(&wide, &narrow).await
    }

    /// Subscribes to all of a command's names, or to none if they are too costly as patterns.
    fn try_subscribe(&mut self, command: &Command) -> Result<Vec<Reply>, Error> {
        if Family::of(command.spec.name) != Family::Pattern {
            return Ok(self.subscribe(command));
        }

        let listeners = self.tenant.listeners.clone();
        let _adding = listeners.adding_patterns.lock();
        let registration = self.registration.as_ref().expect("`prepare` has set it");
        registration.check_patterns(command.arguments())?;
        Ok(self.subscribe(command))
    }

    fn subscribe(&mut self, command: &Command) -> Vec<Reply> {
        let family = Family::of(command.spec.name);
        let mut confirmations = Vec::new();
        for name in command.arguments() {
            self.add(family, name);
            confirmations.push(self.confirmation(command, Some(name)));
        }
        confirmations
    }

    /// Without names, the command ends all subscriptions of its family.
    fn unsubscribe(&mut self, command: &Command) -> Vec<Reply> {
        let family = Family::of(command.spec.name);
        let names: Vec<Bytes> = match command.arguments() {
            [] => self.names[family].iter().cloned().collect(),
            given => given.to_vec(),
        };
        if names.is_empty() {
            return vec![self.confirmation(command, None)];
        }

        let mut confirmations = Vec::new();
        for name in &names {
            self.remove(family, name);
            confirmations.push(self.confirmation(command, Some(name)));
        }
        confirmations
    }

    fn add(&mut self, family: Family, name: &[u8]) {
        // A slice would keep the socket's whole buffer.
        let name = Bytes::copy_from_slice(name);
        let is_new = self.names[family].insert(name.clone());
        if is_new {
            self.bytes += name.len() + SUBSCRIPTION_BYTES;
            self.tenant.channels.add(family, name, &self.client);
            self.update_client_details();
        }
    }

    fn remove(&mut self, family: Family, name: &[u8]) {
        let was_subscribed = self.names[family].remove(name);
        if was_subscribed {
            self.bytes -= name.len() + SUBSCRIPTION_BYTES;
            self.tenant.channels.remove(family, name, &self.client);
            self.update_client_details();
        }
    }

    fn update_client_details(&self) {
        let counts = ByFamily {
            channels: self.names.channels.len(),
            patterns: self.names.patterns.len(),
            shard_channels: self.names.shard_channels.len(),
        };
        debug_assert_eq!(
            self.is_empty(),
            counts == ByFamily::default(),
            "the bytes must be 0 exactly if there are no subscriptions"
        );
        self.client.details.lock().subscription_counts = counts;
    }

    fn confirmation(&self, command: &Command, name: Option<&Bytes>) -> Reply {
        // Channels and patterns are counted together, and shard channels by themselves.
        let count = match Family::of(command.spec.name) {
            Family::Channel | Family::Pattern => {
                self.names.channels.len() + self.names.patterns.len()
            }
            Family::ShardChannel => self.names.shard_channels.len(),
        };
        Reply::Push(vec![command.spec.name.into(), name.into(), count.into()])
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        for family in Family::ALL {
            for name in &self.names[family] {
                self.tenant.channels.remove(family, name, &self.client);
            }
        }
        self.client.details.lock().subscription_counts = ByFamily::default();
    }
}
