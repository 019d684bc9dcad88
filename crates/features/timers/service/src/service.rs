//! Lists, changes and imports timers and messages, in all shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    ChangeUserTimers, Command, ImportUserTimers, ShardTimers, StoredTimerSummary, SweepOutcome,
    command,
};
use cirrus_proto::v1::{
    ChangeTimersRequest, ChangeTimersResponse, ImportTimersRequest, ImportTimersResponse,
    ListTimersRequest, ListTimersResponse, Timer, TimerHealth,
};
use cirrus_routing::RequestPath;
use cirrus_timer_engine::{self as engine, NO_DROP, TimerControls};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

/// Maximum number of shards or users that one request asks at once.
const ASKED_AT_ONCE: usize = 32;
/// A page takes no further timer once it has this size.
const PAGE_BYTES: usize = 1 << 20;

/// Lists, retries, drops, pauses and imports timers and messages, and reports their health.
pub struct Timers {
    pub(crate) path: RequestPath,
    /// The last census of each shard that has ever had a failure.
    pub(crate) counts: Mutex<BTreeMap<u32, TimerHealth>>,
}

impl Timers {
    /// Creates the service. Nothing runs until [`Self::start`].
    pub fn new(path: &RequestPath) -> Arc<Self> {
        crate::monitor::describe_metrics();
        Arc::new(Timers {
            path: path.clone(),
            counts: Mutex::default(),
        })
    }

    /// Returns one page. All shards list from the same key on, so a token stays valid through
    /// splits.
    ///
    /// # Errors
    /// INVALID_FIELD, and those of `Router::query`.
    pub async fn list(
        &self,
        request: ListTimersRequest,
        deadline: Instant,
    ) -> Result<ListTimersResponse, Failure> {
        let mut page = self.merged_page(&request, NO_DROP, deadline).await?;

        let controls = TimerControls::current(self.path.evaluators.catalog())?;
        for timer in &mut page.timers {
            timer.pause = pause_of(&controls.holds, timer);
        }
        Ok(page)
    }

    /// Merges the pages of all shards that may have what the request asks for. Leaves out what the
    /// drop with this token spares.
    pub(crate) async fn merged_page(
        &self,
        request: &ListTimersRequest,
        drop_token: u64,
        deadline: Instant,
    ) -> Result<ListTimersResponse, Failure> {
        let size = engine::page_size(request)?;

        // Begin again if a shard was split in the meantime.
        loop {
            let map = self.path.router.shard_map()?;
            let mut queries = Vec::new();
            for (shard_id, slots) in map.shards() {
                let is_for_all_users = request.user.is_empty();
                if is_for_all_users || slots.has_key(&request.user) {
                    let query = ShardTimers {
                        request: Some(request.clone()),
                        slots: Some(slots),
                        drop_token,
                    };
                    queries.push(self.page_of(shard_id, query, deadline));
                }
            }

            let pages = futures::stream::iter(queries).buffer_unordered(ASKED_AT_ONCE);
            let add_page = |merged, page| std::future::ready(Ok(merge(merged, page, size)));
            let first = ListTimersResponse::default();
            match pages.try_fold(first, add_page).await {
                Err(failure) if self.path.router.has_newer_map(&map, &failure) => {}
                merged => return merged,
            }
        }
    }

    async fn page_of(
        &self,
        shard_id: u32,
        query: ShardTimers,
        deadline: Instant,
    ) -> Result<ListTimersResponse, Failure> {
        self.path
            .router
            .ask_shard(shard_id, query.into(), deadline)
            .await?
            .try_into()
    }

    /// Retries or drops timers and messages, those of each user atomically. After a failure, some
    /// may have changed.
    ///
    /// # Errors
    /// INVALID_FIELD, and those of `Router::command`.
    pub async fn change(
        &self,
        request: ChangeTimersRequest,
        deadline: Instant,
    ) -> Result<ChangeTimersResponse, Failure> {
        engine::check_change(&request)?;

        let changed = self.change_listed(request, NO_DROP, deadline).await?;
        Ok(ChangeTimersResponse { changed })
    }

    /// Sends one command for each user, perhaps as a step of the drop with this token. Returns how
    /// many timers and messages have changed.
    pub(crate) async fn change_listed(
        &self,
        request: ChangeTimersRequest,
        drop_token: u64,
        deadline: Instant,
    ) -> Result<u32, Failure> {
        let mut changes = Vec::new();
        for (user, timers) in group_by_user(request.timers) {
            let change = ChangeTimersRequest {
                timers,
                action: request.action,
            };
            let kind = command::Kind::ChangeTimers(ChangeUserTimers {
                user: user.clone(),
                request: Some(change),
                drop_token,
            });
            changes.push(self.execute_for(user, kind, deadline));
        }

        let counts: Vec<u32> = futures::stream::iter(changes)
            .buffer_unordered(ASKED_AT_ONCE)
            .try_collect()
            .await?;
        Ok(counts.iter().sum())
    }

    /// Stores exported timers and messages of one user, all or none.
    ///
    /// # Errors
    /// INVALID_FIELD, TIMERS_FULL, and those of
    /// `Router::command`.
    pub async fn import(
        &self,
        request: ImportTimersRequest,
        deadline: Instant,
    ) -> Result<ImportTimersResponse, Failure> {
        let first_id = request.timers.first().and_then(|timer| timer.id.as_ref());
        let user = first_id.map(|id| id.user.clone()).unwrap_or_default();
        engine::check_import(&user, &request)?;

        let kind = command::Kind::ImportTimers(ImportUserTimers {
            user: user.clone(),
            request: Some(request),
        });
        let stored = self.execute_for(user, kind, deadline).await?;
        Ok(ImportTimersResponse { stored })
    }

    /// Runs a command in a user's shard. Returns how many timers and messages it has changed.
    async fn execute_for(
        &self,
        user: Bytes,
        kind: command::Kind,
        deadline: Instant,
    ) -> Result<u32, Failure> {
        let shard_id = self.path.router.shard_of(&user)?;
        let command = Command::own(kind);
        let may_forward = true;
        let executed = self
            .path
            .router
            .command(shard_id, command, deadline, may_forward)
            .await?;
        Ok(SweepOutcome::try_from(executed.value.reply.kind)?.removed)
    }
}

/// Returns the name of a pause that covers a listed timer; empty if there is none.
fn pause_of(holds: &engine::Holds, timer: &Timer) -> String {
    let Some(id) = &timer.id else {
        return String::new();
    };
    let summary = StoredTimerSummary {
        procedure: timer.procedure.clone(),
        state: timer.state,
        attempts: timer.attempts,
        failing_since_ms: timer.failing_since_ms,
        exported_at_ms: timer.exported_at_ms,
        // Only drops ask for this.
        spared_by: Vec::new(),
    };
    holds.pause_of(id, &summary).unwrap_or_default().to_owned()
}

/// Groups timers by their users, and keeps only the fields that identify each.
fn group_by_user(timers: Vec<Timer>) -> BTreeMap<Bytes, Vec<Timer>> {
    let mut by_user: BTreeMap<Bytes, Vec<Timer>> = BTreeMap::new();
    for timer in timers {
        let user = match &timer.id {
            Some(id) => id.user.clone(),
            None => Bytes::new(),
        };
        by_user.entry(user).or_default().push(Timer {
            id: timer.id,
            created_at_ms: timer.created_at_ms,
            ..Timer::default()
        });
    }
    by_user
}

/// Merges two pages that begin at the same key, into one of at most `size` timers. The result ends
/// where the first of them ends, since that one's shard has not listed its later timers.
fn merge(one: ListTimersResponse, other: ListTimersResponse, size: usize) -> ListTimersResponse {
    // A token is the key at which the next page begins. It is empty after the last page.
    let end = [one.next_page_token, other.next_page_token]
        .into_iter()
        .filter(|token| !token.is_empty())
        .min();

    let mut by_key: BTreeMap<Bytes, Timer> = BTreeMap::new();
    for timer in one.timers.into_iter().chain(other.timers) {
        let key = timer.id.as_ref().map(record_key).unwrap_or_default();
        by_key.insert(key, timer);
    }

    let mut timers = Vec::new();
    let mut bytes = 0;
    for (key, timer) in by_key {
        if end.as_ref().is_some_and(|end| key >= *end) {
            break;
        }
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
