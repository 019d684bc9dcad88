//! `KeyValue.Scan`: pages of all shards' keys, in key order.
//!
//! A task reads the next page while the client takes the last one, but not more. A slow client
//! therefore slows down the scan, and the scan ends if the client disconnects.

mod merge;
mod range;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::{Action, Resource, needs};
use cirrus_evaluator::Claim;
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_proto::internal::v1::{Query, ShardScan, ShardScanResult, query, query_result};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{ScanRequest, ScanResponse, SlotRange};
use cirrus_proto::{Failure, Reason, ShardMap};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tracing::Instrument as _;

use self::merge::{Merge, PageSize, PageSource};
use self::range::KeyRange;
use crate::context::RequestContext;
use crate::observation::MethodMetrics;
use crate::shards::{Shards, check_consistency, mismatched_reply};
use crate::streams::{Messages, messages_of};

/// Maximum number of scans that keep pairs which they have read ahead. If all shards have large
/// values, this takes several megabytes for each scan.
const SCANS_AHEAD: usize = 16;
/// How long a scan waits for its client before it drops the pairs that it has read ahead.
/// Otherwise, hundreds of clients that stopped reading would take gigabytes.
const UNREAD_MAX: Duration = Duration::from_millis(200);
/// How often a scan whose caller has used up its share of [`SCANS_AHEAD`] asks again.
const SHARE_POLL: Duration = Duration::from_millis(10);

/// Starts scans.
pub(crate) struct Scans {
    shards: Arc<Shards>,
    ahead: ReadAhead,
}

/// Limits the scans that keep pairs which they have read ahead. A scan holds its permit while its
/// pages wait for its user's debt, so no user may get all of them.
#[derive(Clone)]
struct ReadAhead {
    queue: Arc<Semaphore>,
    shares: Limiter,
}

impl ReadAhead {
    async fn acquire(&self, tenant: Tenant) -> (Option<Permit>, Option<OwnedSemaphorePermit>) {
        let mut own = None;
        while tenant != Tenant::NONE && own.is_none() {
            own = self.shares.try_acquire(tenant).ok();
            if own.is_none() {
                tokio::time::sleep(SHARE_POLL).await;
            }
        }
        (own, self.queue.clone().acquire_owned().await.ok())
    }

    /// Whether another scan may be waiting for this one's permit.
    fn is_scarce(&self, tenant: Tenant) -> bool {
        self.queue.available_permits() == 0
            || (tenant != Tenant::NONE && self.shares.try_acquire(tenant).is_err())
    }
}

/// Reads the pages of one scan from the shards.
struct ShardPages {
    shards: Arc<Shards>,
    /// Its deadline is that of the whole scan, if the client has set one. Each page also has the
    /// default deadline.
    context: RequestContext,
    map: Arc<ShardMap>,
    prefix: Bytes,
    end: Bytes,
    /// Empty: the keys of all users.
    user: Bytes,
    keys_only: bool,
    consistency: i32,
}

impl Scans {
    pub(crate) fn new(shards: &Arc<Shards>) -> Scans {
        let ahead = ReadAhead {
            queue: Arc::new(Semaphore::new(SCANS_AHEAD)),
            shares: Limiter::with_metric("scans reading ahead", SCANS_AHEAD),
        };
        Scans {
            shards: shards.clone(),
            ahead,
        }
    }

    /// Starts a scan, which is counted in `metrics` when it ends. Errors in the request are
    /// returned immediately, and not in the stream.
    pub(crate) fn start(
        &self,
        context: &RequestContext,
        permit: Permit,
        metrics: &'static MethodMetrics,
        request: ScanRequest,
    ) -> Result<Messages<ScanResponse>, Failure> {
        let merge = self.prepare(context, request)?;
        let (pages, stream) = mpsc::channel(1);
        let span = tracing::debug_span!("request", rpc = context.method);
        tokio::spawn(
            send_pages(
                merge,
                pages,
                (self.ahead.clone(), context.tenant),
                metrics,
                permit,
            )
            .instrument(span),
        );
        Ok(messages_of(stream))
    }

    fn prepare(
        &self,
        context: &RequestContext,
        request: ScanRequest,
    ) -> Result<Merge<ShardPages>, Failure> {
        check_consistency(request.consistency)?;
        let limits = &self.shards.limits();
        let range = KeyRange::of(&request, limits)?;
        let rights = self.shards.rights();
        let prefix = needs::common_prefix(&range.start, &range.end);
        rights.check(&context.caller, |check| {
            check(Action::Read, Resource::Prefix(prefix))
        })?;
        let user = Resource::Prefix(prefix).user();
        // A scan of one user counts towards the user's quota. With a token for that user, the
        // replica counts each page instead.
        if let Some(user) = user.filter(|_| context.caller.only_user.is_empty()) {
            let claim = Claim::of_caller(&context.caller, user);
            drop(
                self.shards
                    .evaluators()
                    .shares()
                    .enter_now(claim, &rights.policy())?,
            );
        }
        let map = self.shards.router().shard_map()?;
        let shard_ids = match user {
            _ if range.is_empty() => Vec::new(),
            Some(_) => vec![map.find(SlotRange::of_key(prefix).first).0],
            None if !request.user.is_empty() => vec![map.shard_of(&request.user)],
            None => (1..=map.shard_count()).collect(),
        };
        let page = PageSize {
            pairs: limits.scan_page_pairs,
            bytes: limits.scan_page_bytes,
        };
        let source = ShardPages {
            shards: self.shards.clone(),
            context: RequestContext {
                holds_permit: false,
                ..context.clone()
            },
            map,
            prefix: range.start.slice_ref(prefix),
            end: range.end,
            user: request.user,
            keys_only: request.keys_only,
            consistency: request.consistency,
        };
        Ok(Merge::new(
            source,
            &shard_ids,
            &range.start,
            request.limit,
            page,
        ))
    }
}

async fn send_pages(
    mut merge: Merge<ShardPages>,
    pages: mpsc::Sender<Result<ScanResponse, Failure>>,
    (ahead, tenant): (ReadAhead, Tenant),
    metrics: &'static MethodMetrics,
    _permit: Permit,
) {
    let observation = metrics.begin();
    // The permission to keep pairs that were read ahead.
    let mut permit = None;
    loop {
        let slot = match tokio::time::timeout(UNREAD_MAX, pages.reserve()).await {
            Ok(slot) => slot,
            Err(_) => {
                merge.release();
                permit = None;
                pages.reserve().await
            }
        };
        // This fails if the client has left.
        let Ok(slot) = slot else { return };
        if permit.is_none() {
            permit = Some(ahead.acquire(tenant).await);
        }
        let page = merge.next_page().await;
        if ahead.is_scarce(tenant) {
            merge.release();
            permit = None;
        }
        match page {
            Ok(Some(page)) => slot.send(Ok(page)),
            ended => {
                observation.answer(&ended);
                return ended.map_or_else(|failure| slot.send(Err(failure)), drop);
            }
        }
    }
}

impl PageSource for ShardPages {
    fn follow_splits(&mut self, failure: Failure) -> Result<Vec<(u32, u32)>, Failure> {
        if !self.shards.router().has_newer_map(&self.map, &failure) {
            return Err(failure);
        }
        let before = std::mem::replace(&mut self.map, self.shards.router().shard_map()?);
        let new = self.map.shards().skip(before.shard_count() as usize);
        Ok(new
            .map(|(shard_id, slots)| (before.find(slots.first).0, shard_id))
            .collect())
    }

    async fn page(
        &self,
        shard_id: u32,
        start: Bytes,
        pairs_max: usize,
        bytes_max: usize,
    ) -> Result<ShardScanResult, Failure> {
        let now = Instant::now();
        let stated = self
            .context
            .has_stated_deadline
            .then_some(self.context.deadline);
        if stated.is_some_and(|deadline| deadline <= now) {
            return Err(Failure::new(
                Reason::DeadlineExceeded,
                "the scan did not end before its deadline",
            ));
        }
        let page_deadline = now + self.shards.deadlines().default;
        let deadline = stated.map_or(page_deadline, |deadline| deadline.min(page_deadline));
        let slots = match self.user.is_empty() {
            true => self.map.slots_of(shard_id),
            false if self.map.shard_of(&self.user) == shard_id => {
                Some(SlotRange::of_key(&self.user))
            }
            // A split adds both halves of the user's shard to the scan.
            false => return Ok(ShardScanResult::default()),
        };
        let scan = ShardScan {
            start,
            prefix: self.prefix.clone(),
            end: self.end.clone(),
            max_pairs: u32::try_from(pairs_max).unwrap_or(u32::MAX),
            max_bytes: u32::try_from(bytes_max).unwrap_or(u32::MAX),
            keys_only: self.keys_only,
            slots,
        };
        let context = RequestContext {
            deadline,
            ..self.context.clone()
        };
        // The scan was allowed when it began, and the replica decides again for each page.
        let query = Query::of(&context.caller, query::Kind::Scan(scan), self.consistency);
        match self
            .shards
            .read(&context, shard_id, &query)
            .await?
            .value
            .kind
        {
            Some(query_result::Kind::Scan(mut result)) => {
                result
                    .pairs
                    .retain(|pair| self.user.is_empty() || routing_key(&pair.key) == self.user);
                Ok(result)
            }
            _ => Err(mismatched_reply()),
        }
    }
}
