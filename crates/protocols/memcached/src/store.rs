//! One client's items.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::Session;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{GetRequest, GetResponse, KeyValuePair, ScanRequest};
use cirrus_proto::{Failure, Reason};
use futures::TryStreamExt as _;
use futures::future::join_all;

use crate::service::Service;

const DELETIONS_AT_ONCE: usize = 64;

/// What a command does with its item.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    Read,
    Change,
}

impl Access {
    pub(crate) fn of(item: &ChangeItem) -> Access {
        // To touch an item without an exptime is to read it.
        if item.mode() == ItemMode::Touch && item.exptime.is_none() {
            Access::Read
        } else {
            Access::Change
        }
    }
}

pub(crate) struct Store<'s> {
    service: &'s Service,
    session: Arc<Session>,
    prefix: Vec<u8>,
}

impl<'s> Store<'s> {
    /// The keys belong to the user to whom the client's token is restricted, or else to the
    /// configured one. Without either, they get no prefix.
    pub(crate) fn new(service: &'s Service, session: Arc<Session>) -> Self {
        let mut user = session.client().only_user();
        if user.is_empty() {
            user = service.settings.user.as_bytes();
        }
        let prefix = if user.is_empty() {
            Vec::new()
        } else {
            key_of_user(user)
        };

        Store {
            service,
            session,
            prefix,
        }
    }

    /// Counts a command that reaches no item.
    pub(crate) async fn admit(&self) -> Result<(), Failure> {
        self.session.admit().await
    }

    /// Reads or changes an item. Unless this fails with OUTCOME_UNKNOWN, a failure has changed
    /// nothing, except as in [`Store::refuse`].
    pub(crate) async fn run(&self, item: ChangeItem) -> Result<ItemOutcome, Failure> {
        let key = self.stored_key(&item.key);

        if Access::of(&item) == Access::Change {
            let change = ChangeItem {
                key,
                ..item.clone()
            };
            return match self.change(change).await {
                Err(refusal) if lacks_space(&refusal) => Err(self.refuse(&item, refusal).await),
                outcome => outcome,
            };
        }

        let get = GetRequest {
            key,
            ..Default::default()
        };
        Ok(outcome_of_read(self.session.read(get).await?))
    }

    /// Handles a command whose value has no room, and returns the failure for its client. A plain
    /// `set` shows that the cached value is out of date, so that is dropped, as in memcached.
    pub(crate) async fn refuse(&self, item: &ChangeItem, refusal: Failure) -> Failure {
        if item.mode() != ItemMode::Set || item.cas.is_some() {
            return refusal;
        }
        match Box::pin(self.invalidate(self.stored_key(&item.key))).await {
            Ok(()) => refusal,
            Err(failure) => failure,
        }
    }

    fn stored_key(&self, key: &[u8]) -> Bytes {
        [&self.prefix[..], key].concat().into()
    }

    /// Deletes what was stored as cache, a few items at a time. If this fails, some may be gone.
    pub(crate) async fn flush(&self) -> Result<(), Failure> {
        if !self.service.settings.allows_flush {
            return Err(Failure::new(
                Reason::PermissionDenied,
                "flush_all not allowed: see the setting memcached.allow_flush",
            ));
        }

        let scan = ScanRequest {
            prefix: self.prefix.clone().into(),
            keys_only: true,
            ..Default::default()
        };
        let mut pages = self.session.read(scan).await?;
        while let Some(mut page) = pages.try_next().await? {
            page.pairs.retain(|pair| pair.is_cache_item);
            for pairs in page.pairs.chunks(DELETIONS_AT_ONCE) {
                self.invalidate_all(pairs).await?;
            }
        }
        Ok(())
    }

    /// Waits for all deletions even if one fails, so that none overtakes the client's next command.
    /// For the same reason, an unknown outcome counts more than any other failure.
    async fn invalidate_all(&self, pairs: &[KeyValuePair]) -> Result<(), Failure> {
        let outcomes = join_all(pairs.iter().map(|pair| self.invalidate(pair.key.clone()))).await;
        let failures = outcomes.into_iter().filter_map(Result::err);
        let worst = failures.max_by_key(|failure| failure.reason == Reason::OutcomeUnknown);
        worst.map_or(Ok(()), Err)
    }

    /// Deletes a key if it holds a cache item at that moment.
    async fn invalidate(&self, stored_key: Bytes) -> Result<(), Failure> {
        let item = ChangeItem {
            key: stored_key,
            mode: ItemMode::Invalidate.into(),
            ..Default::default()
        };
        self.change(item).await?;
        Ok(())
    }

    async fn change(&self, item: ChangeItem) -> Result<ItemOutcome, Failure> {
        self.session
            .write(|request_id, _| ChangeItem {
                request_id: Some(request_id),
                ..item.clone()
            })
            .await
    }
}

/// Whether a write was refused for a reason that does not stop a deletion.
fn lacks_space(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::ValueTooLarge
            | Reason::WriteSetTooLarge
            | Reason::StorageQuotaExceeded
            | Reason::DiskFull
    )
}

fn outcome_of_read(response: GetResponse) -> ItemOutcome {
    let status = if response.found {
        ItemStatus::Done
    } else {
        ItemStatus::NotFound
    };
    ItemOutcome {
        status: status.into(),
        size_bytes: response.value.len() as u64,
        value: response.value,
        flags: response.flags,
        version: response.version,
        expires_at_ms: response.expires_at_ms,
        is_new_counter: false,
    }
}
