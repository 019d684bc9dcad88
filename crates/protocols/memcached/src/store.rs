//! One client's items.

use bytes::Bytes;
use cirrus_gateway::Session;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode, ItemOutcome, ItemStatus};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{GetRequest, GetResponse, ScanRequest};
use cirrus_proto::{Failure, Reason};
use futures::TryStreamExt as _;
use futures::future::try_join_all;

use crate::service::Service;

const DELETIONS_AT_ONCE: usize = 64;

pub(crate) struct Store<'s> {
    service: &'s Service,
    session: Session,
    prefix: Vec<u8>,
}

impl<'s> Store<'s> {
    /// The keys belong to the user to whom the client's token is restricted, or else to the
    /// configured one. Without either, they get no prefix.
    pub(crate) fn new(service: &'s Service, session: Session) -> Self {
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
    /// nothing.
    pub(crate) async fn run(&self, item: ChangeItem) -> Result<ItemOutcome, Failure> {
        let key = Bytes::from([&self.prefix[..], &item.key].concat());

        // To touch an item without an exptime is to read it.
        let is_read = item.mode() == ItemMode::Touch && item.exptime.is_none();
        if !is_read {
            return self.change(ChangeItem { key, ..item }).await;
        }

        let get = GetRequest {
            key,
            ..Default::default()
        };
        Ok(outcome_of_read(self.session.read(get).await?))
    }

    /// Deletes all items, a few at a time. If this fails, some may be gone.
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
        while let Some(page) = pages.try_next().await? {
            for pairs in page.pairs.chunks(DELETIONS_AT_ONCE) {
                let delete = |key| {
                    self.change(ChangeItem {
                        key,
                        mode: ItemMode::Delete.into(),
                        ..Default::default()
                    })
                };
                try_join_all(pairs.iter().map(|pair| delete(pair.key.clone()))).await?;
            }
        }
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
    }
}
