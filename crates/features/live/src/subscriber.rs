//! Passes a runner's outcomes on to one client, for as long as the client has the right to them.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::Meter;
use cirrus_limiter::Permit;
use cirrus_proto::v1::SubscribeResponse;
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::{Advice, Failure};
use futures::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use tokio::sync::watch;

use super::Services;
use super::runner::{Membership, Published};

/// No digest is longer.
const DIGEST_BYTES_MAX: usize = 64;

/// One query on one stream.
pub(crate) struct Subscriber {
    services: Arc<Services>,
    membership: Membership,
    outcomes: watch::Receiver<Option<Arc<Published>>>,
    index: u32,
    /// Of the outcome that the client has.
    digest: Bytes,
    has_answered: bool,
    _permit: Permit,
}

/// Returns the last message of a query.
pub(crate) fn ended(failure: Failure) -> SubscribeResponse {
    SubscribeResponse {
        outcome: Some(Outcome::Failure(failure.into())),
        has_ended: true,
        ..SubscribeResponse::default()
    }
}

impl Subscriber {
    pub(crate) fn new(
        services: &Arc<Services>,
        membership: Membership,
        index: u32,
        known_digest: &[u8],
        _permit: Permit,
    ) -> Subscriber {
        // The digest is truncated and copied, so that it does not keep the request in memory.
        let digest_length = known_digest.len().min(DIGEST_BYTES_MAX);
        let digest = Bytes::copy_from_slice(&known_digest[..digest_length]);
        let outcomes = membership.shared().outcome.subscribe();
        Subscriber {
            services: services.clone(),
            membership,
            outcomes,
            index,
            digest,
            has_answered: false,
            _permit,
        }
    }

    pub(crate) fn into_stream(self) -> BoxStream<'static, SubscribeResponse> {
        let next = async |subscriber: Option<Subscriber>| {
            let mut subscriber = subscriber?;
            let message = SubscribeResponse {
                index: subscriber.index,
                ..subscriber.next().await
            };
            if message.has_ended {
                // The subscriber leaves its runner now, and not when the stream is polled again.
                return Some((message, None));
            }
            Some((message, Some(subscriber)))
        };
        stream::unfold(Some(self), next).boxed()
    }

    /// Waits for a new outcome. If the client loses its right, returns the last message.
    async fn next(&mut self) -> SubscribeResponse {
        loop {
            let published = self.outcomes.borrow_and_update().clone();
            if self.membership.needs_private_runner() {
                self.membership = self.membership.join_private_runner(&self.services);
                self.outcomes = self.membership.shared().outcome.subscribe();
                continue;
            }

            match self.services.check_right(
                &self.membership.shared().definition,
                self.membership.caller(),
            ) {
                Ok(()) => {
                    if let Some(message) = published.and_then(|published| self.take(&published)) {
                        return message;
                    }
                }
                Err(failure) if failure.advice() == Advice::FixRequest => return ended(failure),
                // The node has no current roles at the moment.
                Err(_) => drop(published),
            }
            // A token may also expire while nothing changes.
            let _ =
                tokio::time::timeout(self.services.idle_interval(), self.outcomes.changed()).await;
        }
    }

    /// Returns the message for an outcome, and records and charges it as sent. Returns `None` if
    /// the outcome is too old, or nothing new.
    fn take(&mut self, published: &Published) -> Option<SubscribeResponse> {
        let decode = || {
            SubscribeResponse::decode(published.message.clone())
                .unwrap_or_else(|error| ended(Failure::internal(error)))
        };
        if published.has_ended {
            return Some(decode());
        }

        // A run that began before the client subscribed may be older than what it has seen.
        if published.run <= self.membership.runs_before {
            return None;
        }
        // The first outcome is always answered, if only to confirm the digest that the client has.
        let is_known = published.digest == self.digest;
        if is_known && self.has_answered {
            return None;
        }

        self.digest = published.digest.clone();
        self.has_answered = true;
        if is_known {
            return Some(SubscribeResponse {
                outcome: Some(Outcome::Unchanged(true)),
                digest: self.digest.clone(),
                ..SubscribeResponse::default()
            });
        }

        let evaluators = self.services.shards.evaluators();
        let user = self.membership.shared().definition.payer();
        let meter = Meter::new(evaluators, self.membership.caller(), user);
        meter.charge_answer(published.message.len());
        Some(decode())
    }
}
