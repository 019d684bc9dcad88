//! One client's items.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_gateway::Session;
use cirrus_limiter::Permit;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{GetRequest, GetResponse, KeyValuePair, ScanRequest};
use cirrus_proto::{Failure, Reason};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::read_budget::ReadRoom;
use crate::service::Service;

const DELETIONS_AT_ONCE: usize = 64;
/// Maximum number of a connection's requests that are under way at once.
pub(crate) const WINDOW_MAX: usize = 128;
/// A get may always read this many keys at once, however large their values are.
pub(crate) const READ_WINDOW_MIN: usize = 8;
/// A get keeps the values of further keys only while all values together are within this size.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 2 << 20;

pub(crate) type Outcome = Result<ItemOutcome, Failure>;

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

    /// Takes a permit for a further write at once, unless the node or the client has too many.
    pub(crate) fn reserve_write(&self) -> Option<Permit> {
        let tenant = self.session.client().tenant();
        self.service.pipelined.try_acquire(tenant).ok()
    }

    /// Reserves room for up to `wanted` further reads at once, whatever values they find.
    pub(crate) fn reserve_reads(&self, wanted: usize) -> ReadRoom {
        let tenant = self.session.client().tenant();
        // Values that were stored before the limit was lowered are still there.
        let limit_bytes = self.service.gateway.limits().value_bytes;
        let bytes_per_read = limit_bytes.max(Limits::default().value_bytes);
        self.service.reads.reserve(tenant, wanted, bytes_per_read)
    }

    /// Reads or changes an item. Here and below, items have their [stored keys](Store::stored_key).
    /// Unless this fails with OUTCOME_UNKNOWN, a failure has changed nothing, except as in
    /// [`Store::refuse`].
    pub(crate) async fn run(&self, item: &ChangeItem) -> Outcome {
        if Access::of(item) == Access::Read {
            return self.session.read(get_of(item)).await.map(outcome_of_read);
        }

        match self.change(item).await {
            Err(refusal) if lacks_space(&refusal) => Err(self.refuse(item, refusal).await),
            outcome => outcome,
        }
    }

    /// Returns the first changes that can be sent together, at least one.
    pub(crate) fn next_chain<'c>(&self, changes: &'c [ChangeItem]) -> &'c [ChangeItem] {
        &changes[..self.session.chain_length(changes).max(1)]
    }

    /// Like [`Store::run`] for the first changes of a chain, at least one. Returns their outcomes.
    /// The others have not run, unless the last outcome is unknown.
    pub(crate) async fn run_chain(&self, chain: &[ChangeItem]) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        if chain.len() > 1 {
            outcomes = self.session.write_chain(chain).await;
        }

        let last = match outcomes.pop() {
            // By itself, the first change is retried until its obstacle has passed.
            None => self.run(&chain[0]).await,
            Some(Err(refusal)) if lacks_space(&refusal) => {
                Err(self.refuse(&chain[outcomes.len()], refusal).await)
            }
            Some(outcome) => outcome,
        };
        outcomes.push(last);
        outcomes
    }

    /// Runs the items of a get at once, so that they share a read barrier, and returns the outcomes
    /// of the first ones. The items after [`READ_WINDOW_MIN`] must only read, since they are given
    /// up if the values are large, or if one would need a retry.
    pub(crate) async fn run_together(&self, items: &[ChangeItem]) -> Vec<Outcome> {
        let required = items.len().min(READ_WINDOW_MIN);
        let mut running = FuturesUnordered::new();
        for (index, item) in items.iter().enumerate() {
            running.push(async move {
                if index < required {
                    (index, Some(self.run(item).await))
                } else {
                    (index, self.read_once(item).await)
                }
            });
        }

        let mut outcomes = vec![None; items.len()];
        let mut value_bytes = 0;
        while let Some((index, outcome)) = running.next().await {
            if let Some(Ok(item)) = &outcome {
                value_bytes += item.value.len();
            }
            let is_full = value_bytes > READ_AHEAD_BYTES_MAX;
            if index < required || !is_full {
                outcomes[index] = outcome;
            }
            if is_full && outcomes[..required].iter().all(Option::is_some) {
                break;
            }
        }
        outcomes.into_iter().map_while(|outcome| outcome).collect()
    }

    /// Returns `None` if the read fails for a reason that may pass.
    async fn read_once(&self, item: &ChangeItem) -> Option<Outcome> {
        debug_assert!(
            Access::of(item) == Access::Read,
            "a change is never given up"
        );
        match self.session.serve(get_of(item)).await {
            Err(failure) if !failure.is_permanent() => None,
            outcome => Some(outcome.map(outcome_of_read)),
        }
    }

    /// Handles a command whose value has no room, and returns the failure for its client. A plain
    /// `set` shows that the cached value is out of date, so that is dropped, as in memcached.
    pub(crate) async fn refuse(&self, item: &ChangeItem, refusal: Failure) -> Failure {
        if item.mode() != ItemMode::Set || item.cas.is_some() {
            return refusal;
        }
        match Box::pin(self.invalidate(item.key.clone())).await {
            Ok(()) => refusal,
            Err(failure) => failure,
        }
    }

    /// Returns the key under which a client's key is stored.
    pub(crate) fn stored_key(&self, key: &[u8]) -> Bytes {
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
        self.change(&item).await?;
        Ok(())
    }

    async fn change(&self, item: &ChangeItem) -> Outcome {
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

fn get_of(item: &ChangeItem) -> GetRequest {
    GetRequest {
        key: item.key.clone(),
        ..Default::default()
    }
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
