//! `KeyValue.Scan`: pages of all shards' keys, in key order.
//!
//! A task reads the next page while the client takes the last one, but not more. A slow client
//! therefore slows down the scan, and the scan ends if the client disconnects.
//!
//! Each shard is asked by itself, since each needs its own read barrier, rights and check for
//! splits. The stream between two nodes already joins these requests.

mod merge;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::{Action, Resource};
use cirrus_evaluator::Claim;
use cirrus_kv::{KeyRange, check_bound, common_prefix};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::requesters::{self, Requester};
use cirrus_proto::internal::v1::{Query, ShardScan, ShardScanResult, query};
use cirrus_proto::merge::Direction;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{ScanRequest, ScanResponse, SlotRange};
use cirrus_proto::{Failure, Reason, ShardMap};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tracing::Instrument as _;

use self::merge::{Merge, PageRequest, PageSize, PageSource};
use crate::context::RequestContext;
use crate::observation::MethodMetrics;
use crate::shards::{Shards, check_consistency};
use crate::streams::{Messages, messages_of};

/// Maximum number of scans that keep pairs which they have read ahead. If all shards have large
/// values, this takes several megabytes for each scan.
const SCANS_AHEAD: usize = 16;
/// How long a scan waits for its client before it drops the pairs that it has read ahead.
/// Otherwise, hundreds of clients that stopped reading would take gigabytes.
const UNREAD_MAX: Duration = Duration::from_millis(200);
/// How often a scan whose caller has used up its share of [`SCANS_AHEAD`] asks again.
const SHARE_POLL: Duration = Duration::from_millis(10);

/// How many pages a scan reads at the same time, for each node of the cluster. Those for the same
/// node share their messages and their read barrier.
const CONCURRENT_PAGES_PER_NODE: usize = 8;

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

/// Lets one scan keep the pairs that it has read ahead, until it is dropped.
struct ReadAheadPermit {
    /// `None` for [`Tenant::NONE`], which has no share.
    _share: Option<Permit>,
    _place: Option<OwnedSemaphorePermit>,
}

impl ReadAhead {
    /// Waits for room in the tenant's share, and then for a place among all scans.
    async fn acquire(&self, tenant: Tenant) -> ReadAheadPermit {
        let mut share = None;
        if tenant != Tenant::NONE {
            loop {
                share = self.shares.try_acquire(tenant).ok();
                if share.is_some() {
                    break;
                }
                tokio::time::sleep(SHARE_POLL).await;
            }
        }

        // This cannot fail, since the semaphore is never closed.
        let place = self.queue.clone().acquire_owned().await.ok();
        ReadAheadPermit {
            _share: share,
            _place: place,
        }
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
    range: KeyRange,
    direction: Direction,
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
        let count_only = request.count_only;
        let merge = self.prepare(context, request)?;
        let (pages, stream) = mpsc::channel(1);
        let span = tracing::debug_span!("request", rpc = context.method);
        let ahead = self.ahead.clone();

        // The scan counts until its task has ended, and its client has taken the last page.
        let permit = Arc::new(permit);
        let tenant = context.tenant;
        let sending = if count_only {
            send_count(merge, pages, ahead, tenant, metrics, permit.clone()).left_future()
        } else {
            send_pages(merge, pages, ahead, tenant, metrics, permit.clone()).right_future()
        };
        // The scan's delays are its client's, whose next step may be to delete the keys.
        let sending = requesters::scope(vec![Requester::current()], sending);
        tokio::spawn(sending.instrument(span));
        Ok(Box::pin(messages_of(stream).inspect(move |_| {
            // This use moves the permit into the closure, which the stream owns.
            let _held = &permit;
        })))
    }

    fn validate(&self, request: &ScanRequest) -> Result<(), Failure> {
        check_consistency(request.consistency)?;
        let limits = self.shards.limits();
        check_bound("start", &request.start, &limits)?;
        check_bound("end", &request.end, &limits)?;
        check_bound("prefix", &request.prefix, &limits)?;
        check_bound("user", &request.user, &limits)?;
        check_bound("cursor", &request.cursor, &limits)
    }

    /// Validates, authorizes and counts a scan, and chooses the shards that it reads.
    fn prepare(
        &self,
        context: &RequestContext,
        request: ScanRequest,
    ) -> Result<Merge<ShardPages>, Failure> {
        self.validate(&request)?;
        let limits = &self.shards.limits();
        let range = KeyRange::new(&request.start, &request.end, &request.prefix);

        let rights = self.shards.rights();
        let prefix = common_prefix(&range.start, &range.end);
        rights.check(&context.caller, |check| {
            check(Action::Read, Resource::Prefix(prefix))
        })?;

        let user = Resource::Prefix(prefix).user();
        // A scan of one user counts towards the user's quota. With a token for that user, the
        // replica counts each page instead.
        if let Some(user) = user
            && context.caller.only_user.is_empty()
        {
            let claim = Claim::of_caller(&context.caller, user);
            let shares = self.shards.evaluators().shares();
            drop(shares.enter_now(claim, &rights.policy())?);
        }

        let direction = Direction::from_reverse(request.reverse);
        let mut rest = range.clone();
        if !request.cursor.is_empty() {
            rest = rest.rest(direction, direction.boundary_before(&request.cursor));
        }
        let first_boundary =
            Bytes::copy_from_slice(direction.first_boundary(&rest.start, rest.end()));

        let map = self.shards.router().shard_map()?;
        let shard_ids = if rest.is_empty() {
            Vec::new()
        } else if user.is_some() {
            // All keys with this prefix belong to one user, and so to one shard.
            let (shard_id, _) = map.find(SlotRange::of_key(prefix).first);
            vec![shard_id]
        } else if !request.user.is_empty() {
            vec![map.shard_of(&request.user)]
        } else {
            (1..=map.shard_count()).collect()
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
            range: rest,
            direction,
            user: request.user,
            keys_only: request.keys_only || request.count_only,
            consistency: request.consistency,
        };
        Ok(Merge::new(
            source,
            &shard_ids,
            &first_boundary,
            request.limit,
            page,
        ))
    }
}

/// Reads each page once the client has room for it, until the scan ends or the client leaves.
async fn send_pages(
    mut merge: Merge<ShardPages>,
    pages: mpsc::Sender<Result<ScanResponse, Failure>>,
    ahead: ReadAhead,
    tenant: Tenant,
    metrics: &'static MethodMetrics,
    _permit: Arc<Permit>,
) {
    let observation = metrics.begin();
    // The permission to keep pairs that were read ahead.
    let mut permit = None;
    loop {
        let slot = match tokio::time::timeout(UNREAD_MAX, pages.reserve()).await {
            Ok(slot) => slot,
            Err(_) => {
                // A client that does not read must not hold the pairs that were read ahead.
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
        let began = Instant::now();
        let page = merge.next_page().await;
        requesters::note_wait(began);

        let is_last = merge.is_finished() || !matches!(page, Ok(Some(_)));
        if is_last {
            // The stream ends together with its last message, so both can leave in one packet.
            observation.answer(&page);
            if let Some(message) = page.transpose() {
                slot.send(message);
            }
            return;
        }

        if ahead.is_scarce(tenant) {
            // Other scans get their turn between two pages.
            merge.release();
            permit = None;
        }
        if let Some(message) = page.transpose() {
            slot.send(message);
        }
    }
}

/// Counts the scan's keys, and sends the total, unless the client leaves first.
async fn send_count(
    mut merge: Merge<ShardPages>,
    responses: mpsc::Sender<Result<ScanResponse, Failure>>,
    ahead: ReadAhead,
    tenant: Tenant,
    metrics: &'static MethodMetrics,
    _permit: Arc<Permit>,
) {
    let observation = metrics.begin();
    let total = tokio::select! {
        total = count(&mut merge, &ahead, tenant) => total,
        () = responses.closed() => return,
    };

    observation.answer(&total);
    if let Ok(slot) = responses.reserve().await {
        slot.send(total);
    }
}

async fn count(
    merge: &mut Merge<ShardPages>,
    ahead: &ReadAhead,
    tenant: Tenant,
) -> Result<ScanResponse, Failure> {
    let mut total = ScanResponse::default();
    let mut permit = ahead.acquire(tenant).await;
    while let Some(page) = merge.next_page().await? {
        total.count += page.pairs.len() as u64;
        total.cursor = page.cursor;

        if !merge.is_finished() && ahead.is_scarce(tenant) {
            // Other scans get their turn between two pages.
            merge.release();
            drop(permit);
            permit = ahead.acquire(tenant).await;
        }
    }
    Ok(total)
}

impl ShardPages {
    /// Returns the deadline of a page that begins now. Fails if that of the whole scan has passed.
    fn page_deadline(&self) -> Result<Instant, Failure> {
        let now = Instant::now();
        let default_deadline = now + self.shards.deadlines().default;
        if !self.context.has_stated_deadline {
            return Ok(default_deadline);
        }

        if self.context.deadline <= now {
            return Err(Failure::new(
                Reason::DeadlineExceeded,
                "the scan did not end before its deadline; scan fewer keys, or set a longer \
                 timeout",
            ));
        }
        Ok(self.context.deadline.min(default_deadline))
    }
}

impl PageSource for ShardPages {
    fn direction(&self) -> Direction {
        self.direction
    }

    fn follow_splits(&mut self, failure: Failure) -> Result<Vec<(u32, u32)>, Failure> {
        if !self.shards.router().has_newer_map(&self.map, &failure) {
            return Err(failure);
        }

        let old_map = std::mem::replace(&mut self.map, self.shards.router().shard_map()?);
        let mut splits = Vec::new();
        // New shards come after all old ones.
        for (shard_id, slots) in self.map.shards().skip(old_map.shard_count() as usize) {
            let (parent_id, _) = old_map.find(slots.first);
            splits.push((parent_id, shard_id));
        }
        Ok(splits)
    }

    fn concurrent_pages(&self) -> usize {
        CONCURRENT_PAGES_PER_NODE * self.shards.node_count()
    }

    async fn page(&self, request: PageRequest) -> Result<ShardScanResult, Failure> {
        let shard_id = request.shard_id;
        let deadline = self.page_deadline()?;
        let slots = if self.user.is_empty() {
            self.map.slots_of(shard_id)
        } else if self.map.shard_of(&self.user) == shard_id {
            Some(SlotRange::of_key(&self.user))
        } else {
            // A split adds both halves of the user's shard to the scan. This is the other half.
            return Ok(ShardScanResult::default());
        };

        let rest = self.range.clone().rest(self.direction, request.start);
        let scan = ShardScan {
            start: rest.start,
            prefix: self.prefix.clone(),
            end: rest.end,
            reverse: self.direction.is_reverse(),
            max_pairs: u32::try_from(request.size.pairs).unwrap_or(u32::MAX),
            max_bytes: u32::try_from(request.size.bytes).unwrap_or(u32::MAX),
            keys_only: self.keys_only,
            slots,
            is_long: request.is_long_scan,
            user: self.user.clone(),
        };
        let context = RequestContext {
            started: Instant::now(),
            deadline,
            ..self.context.clone()
        };
        // The scan was allowed when it began, and the replica decides again for each page.
        let query = Query::of(&context.caller, query::Kind::Scan(scan), self.consistency);
        let routed = self.shards.read(&context, shard_id, &query).await?;
        let mut page = ShardScanResult::try_from(routed.value.kind)?;

        // Other users may have the same slot.
        if !self.user.is_empty() {
            cirrus_kv::filter_page(&mut page, |key| routing_key(key) == self.user);
        }
        Ok(page)
    }
}
