//! One client's items. The protocol has no request ids, so the node attaches its own, and retries through a change of leader.

use std::time::Duration;

use bytes::Bytes;
use cirrus_frontend::{Authenticated, Operation, RequestHead};
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{GetRequest, GetResponse, RequestId, ScanRequest};
use cirrus_proto::{Advice, Failure, Reason};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::service::Service;

const RETRIES_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const DELETIONS_AT_ONCE: usize = 64;

pub(crate) struct Store<'s> {
    service: &'s Service,
    head: RequestHead,
    prefix: Vec<u8>,
}

impl<'s> Store<'s> {
    pub(crate) fn new(service: &'s Service, client: Authenticated) -> Self {
        let user = [client.only_user(), service.settings.user.as_bytes()].into_iter().find(|user| !user.is_empty());
        let prefix = user.map(key_of_user).unwrap_or_default();
        Store {
            service,
            prefix,
            head: RequestHead { client, timeout: None, is_forwarded: false, origin: None, trace: None },
        }
    }

    /// Reads or changes an item. Unless this fails with OUTCOME_UNKNOWN, a failure has changed nothing.
    pub(crate) async fn run(&self, item: ChangeItem) -> Result<ItemOutcome, Failure> {
        let key = Bytes::from([&self.prefix[..], &item.key].concat());
        if item.mode() != ItemMode::Touch || item.exptime.is_some() {
            return self.change(ChangeItem { key, ..item }).await;
        }
        let GetResponse { found, value, version, expires_at_ms, flags } =
            self.retrying(GetRequest { key, ..Default::default() }).await?;
        let status = if found { ItemStatus::Done } else { ItemStatus::NotFound }.into();
        Ok(ItemOutcome { status, size_bytes: value.len() as u64, value, flags, version, expires_at_ms })
    }

    /// Deletes all items, a few at a time. If this fails, some may be gone.
    pub(crate) async fn flush(&self) -> Result<(), Failure> {
        if !self.service.settings.allows_flush {
            return Err(Failure::new(
                Reason::PermissionDenied,
                "flush_all not allowed: see the setting memcached.allow_flush",
            ));
        }
        let scan = ScanRequest { prefix: self.prefix.clone().into(), keys_only: true, ..Default::default() };
        let mut pages = self.retrying(scan).await?;
        while let Some(page) = pages.try_next().await? {
            for pairs in page.pairs.chunks(DELETIONS_AT_ONCE) {
                let delete = |key| self.change(ChangeItem { key, mode: ItemMode::Delete.into(), ..Default::default() });
                try_join_all(pairs.iter().map(|pair| delete(pair.key.clone()))).await?;
            }
        }
        Ok(())
    }

    async fn change(&self, item: ChangeItem) -> Result<ItemOutcome, Failure> {
        let new = || RequestId { client_id: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()), ..Default::default() };
        let last = self.service.sessions.lock().pop().unwrap_or_else(new);
        let sequence = last.sequence + 1;
        let id =
            RequestId { sequence, acknowledged_below: sequence, sent_at_ms: self.service.frontend.now_ms(), ..last };
        let outcome = self.retrying(ChangeItem { request_id: Some(id.clone()), ..item }).await;
        self.service.sessions.lock().push(id);
        outcome
    }

    async fn retrying<O: Operation + Clone + Sync>(&self, operation: O) -> Result<O::Response, Failure> {
        let (gives_up, mut unknown) = (Instant::now() + RETRIES_TIMEOUT, None);
        loop {
            // Boxed, so that an idle connection stays small.
            let failure = match Box::pin(self.service.frontend.serve(self.head.clone(), operation.clone())).await {
                Ok(routed) => return Ok(routed.value),
                Err(failure) => failure,
            };
            // After a later failure, the earlier attempt may still take effect.
            if failure.advice() == Advice::OutcomeUnknown {
                unknown = Some(Failure::new(Reason::OutcomeUnknown, &failure.message));
            }
            let next = Instant::now() + failure.retry_after.unwrap_or(RETRY_PAUSE);
            if matches!(failure.advice(), Advice::FixRequest | Advice::Report)
                || failure.reason == Reason::DiskFull
                || next >= gives_up
            {
                return Err(unknown.unwrap_or(failure));
            }
            tokio::time::sleep_until(next).await;
        }
    }
}
