//! Runs the timers and messages of the shards that this node leads (`runner`, `worker`), and serves
//! operators' requests about them.

pub(crate) mod runner;
mod time_slices;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_kv::timers;
use cirrus_proto::internal::v1::{
    ChangeUserTimers, Command, Query, ShardTimers, command, query, query_result, reply,
};
use cirrus_proto::v1::{
    ChangeTimersRequest, ChangeTimersResponse, ListTimersRequest, ListTimersResponse,
    ReadConsistency, SlotRange, Timer,
};
use cirrus_proto::{Failure, feature_level};
use cirrus_routing::{ClusterView, Router, unexpected};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

/// Maximum number of shards or users that one request asks at once.
const ASKED_AT_ONCE: usize = 32;
/// A page takes no further timer once it has this size.
const PAGE_BYTES: usize = 1 << 20;

/// Lists, retries and drops timers and messages.
pub struct Timers {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
}

impl Timers {
    /// Creates the service. [`TimerRunner`](crate::TimerRunner) runs what is due.
    pub fn new(cluster: &Arc<ClusterView>, router: &Arc<Router>) -> Arc<Self> {
        Arc::new(Timers {
            cluster: cluster.clone(),
            router: router.clone(),
        })
    }

    /// Returns one page. All shards list from the same key on, so a token stays valid through
    /// splits.
    ///
    /// # Errors
    /// INVALID_FIELD, CHANGE_REFUSED before feature level 3, and those of [`Router::query`].
    pub async fn list(
        &self,
        request: ListTimersRequest,
        deadline: Instant,
    ) -> Result<ListTimersResponse, Failure> {
        self.cluster
            .check_feature_level(feature_level::TRANSACTIONS)?;
        let size = timers::page_size(&request)?;
        loop {
            let map = self.router.shard_map()?;
            let has_user = |(_, slots): &(u32, SlotRange)| {
                request.user.is_empty() || slots.has_key(&request.user)
            };
            let asked: Vec<_> = map
                .shards()
                .filter(has_user)
                .map(|(id, slots)| self.page_of(id, slots, &request, deadline))
                .collect();
            let pages = futures::stream::iter(asked).buffer_unordered(ASKED_AT_ONCE);
            let merge = |merged, page| std::future::ready(Ok(merge(merged, page, size)));
            match pages.try_fold(ListTimersResponse::default(), merge).await {
                Err(failure) if self.router.has_newer_map(&map, &failure) => {}
                merged => return merged,
            }
        }
    }

    async fn page_of(
        &self,
        shard_id: u32,
        slots: SlotRange,
        request: &ListTimersRequest,
        deadline: Instant,
    ) -> Result<ListTimersResponse, Failure> {
        let kind = query::Kind::Timers(ShardTimers {
            request: Some(request.clone()),
            slots: Some(slots),
        });
        let query = Query::own(kind, ReadConsistency::Linearizable);
        match self
            .router
            .query(shard_id, &query, deadline, true)
            .await?
            .value
            .kind
        {
            Some(query_result::Kind::Timers(page)) => Ok(page),
            other => Err(unexpected(other)),
        }
    }

    /// Retries or drops timers and messages, those of each user atomically. After a failure, some
    /// may have changed.
    ///
    /// # Errors
    /// INVALID_FIELD, CHANGE_REFUSED before feature level 3, and those of [`Router::command`].
    pub async fn change(
        &self,
        request: ChangeTimersRequest,
        deadline: Instant,
    ) -> Result<ChangeTimersResponse, Failure> {
        self.cluster
            .check_feature_level(feature_level::TRANSACTIONS)?;
        timers::check_change(&request)?;
        let mut by_user: BTreeMap<Bytes, Vec<Timer>> = BTreeMap::new();
        for Timer {
            id, created_at_ms, ..
        } in request.timers
        {
            let user = id.as_ref().map(|id| id.user.clone()).unwrap_or_default();
            by_user.entry(user).or_default().push(Timer {
                id,
                created_at_ms,
                ..Timer::default()
            });
        }
        let of_user = |(user, timers)| {
            self.change_user(
                user,
                ChangeTimersRequest {
                    timers,
                    action: request.action,
                },
                deadline,
            )
        };
        let changes: Vec<_> = by_user.into_iter().map(of_user).collect();
        let counts: Vec<u32> = futures::stream::iter(changes)
            .buffer_unordered(ASKED_AT_ONCE)
            .try_collect()
            .await?;
        Ok(ChangeTimersResponse {
            changed: counts.iter().sum(),
        })
    }

    async fn change_user(
        &self,
        user: Bytes,
        request: ChangeTimersRequest,
        deadline: Instant,
    ) -> Result<u32, Failure> {
        let shard_id = self.router.shard_of(&user)?;
        let command = Command::own(command::Kind::ChangeTimers(ChangeUserTimers {
            user,
            request: Some(request),
        }));
        match self
            .router
            .command(shard_id, command, deadline, true)
            .await?
            .value
            .reply
            .kind
        {
            Some(reply::Kind::Sweep(outcome)) => Ok(outcome.removed),
            other => Err(unexpected(other)),
        }
    }
}

/// Merges two pages that begin at the same key. The result ends where the first of them ends.
fn merge(one: ListTimersResponse, other: ListTimersResponse, size: usize) -> ListTimersResponse {
    let end = [one.next_page_token, other.next_page_token]
        .into_iter()
        .filter(|token| !token.is_empty())
        .min();
    let with_key = |timer: Timer| (timer.id.as_ref().map(record_key).unwrap_or_default(), timer);
    let sorted: BTreeMap<Bytes, Timer> = one
        .timers
        .into_iter()
        .chain(other.timers)
        .map(with_key)
        .collect();
    let mut timers = Vec::new();
    let mut bytes = 0;
    for (key, timer) in sorted
        .into_iter()
        .take_while(|(key, _)| end.as_ref().is_none_or(|end| key < end))
    {
        if timers.len() == size || bytes >= PAGE_BYTES {
            return ListTimersResponse {
                timers,
                next_page_token: key,
            };
        }
        bytes += timer.encoded_len();
        timers.push(timer);
    }
    ListTimersResponse {
        timers,
        next_page_token: end.unwrap_or_default(),
    }
}
