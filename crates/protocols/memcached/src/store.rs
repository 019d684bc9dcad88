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
    pub(crate) fn new(service: &'s Service, session: Session) -> Self {
        let user = [
            session.client().only_user(),
            service.settings.user.as_bytes(),
        ]
        .into_iter()
        .find(|user| !user.is_empty());
        Store {
            service,
            prefix: user.map(key_of_user).unwrap_or_default(),
            session,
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
        if item.mode() != ItemMode::Touch || item.exptime.is_some() {
            return self.change(ChangeItem { key, ..item }).await;
        }
        let GetResponse {
            found,
            value,
            version,
            expires_at_ms,
            flags,
        } = self
            .session
            .read(GetRequest {
                key,
                ..Default::default()
            })
            .await?;
        let status = if found {
            ItemStatus::Done
        } else {
            ItemStatus::NotFound
        }
        .into();
        Ok(ItemOutcome {
            status,
            size_bytes: value.len() as u64,
            value,
            flags,
            version,
            expires_at_ms,
        })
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
