//! `KeyValue.Scan`: pages of all shards' keys, in key order.
//!
//! A task reads the next page while the client takes the last one, but not more. A slow client therefore slows down the scan, and the scan
//! ends if the client disconnects.

mod merge;
mod range;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_access::{Action, Resource, needs};
use cirrus_evaluator::Claim;
use cirrus_proto::internal::v1::{Caller, Query, ShardScan, ShardScanResult, query, query_result};
use cirrus_proto::v1::{ScanRequest, ScanResponse};
use cirrus_proto::{Failure, Reason, ShardMap};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};
use tracing::Instrument as _;

use self::merge::{Merge, PageSize, PageSource};
use self::range::KeyRange;
use crate::admission::{Admission, Admitted};
use crate::edge::{Arrival, Edge, Outlet, check_consistency, code_of, is_forwarded, mismatched_reply};
use crate::observation::Rpc;
use crate::places::Origin;
use crate::security::caller_of;

/// Maximum number of scans that keep pairs which they have read ahead. If all shards have large values, this takes several megabytes for
/// each scan.
const SCANS_AHEAD: usize = 16;
/// How long a scan waits for its client before it drops the pairs that it has read ahead. Otherwise, hundreds of clients that stopped
/// reading would take gigabytes.
const PATIENCE: Duration = Duration::from_millis(200);

/// Starts scans.
pub(crate) struct Scans {
    edge: Arc<Edge>,
    admission: Admission,
    ahead: Arc<Semaphore>,
    rpc: Arc<Rpc>,
}

/// Reads the pages of one scan from the shards.
struct ShardPages {
    edge: Arc<Edge>,
    caller: Caller,
    map: Arc<ShardMap>,
    prefix: Bytes,
    end: Bytes,
    keys_only: bool,
    consistency: i32,
    /// The deadline of the whole scan, if the client set one. Each page also has the default deadline.
    deadline: Option<Instant>,
    forwarded: bool,
    outlet: Option<Outlet>,
}

impl Scans {
    pub(crate) fn new(edge: Arc<Edge>, scans_max: usize) -> Scans {
        Scans {
            edge,
            admission: Admission::new("scans", scans_max),
            ahead: Arc::new(Semaphore::new(SCANS_AHEAD)),
            rpc: Arc::new(Rpc::new("KeyValue/Scan")),
        }
    }

    /// Returns the [`Admission`] that counts the running scans.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Starts a scan. Errors in the request are returned immediately, and not in the stream.
    pub(crate) fn start(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<ReceiverStream<Result<ScanResponse, Status>>, Failure> {
        let prepared = self.prepare(request);
        if prepared.is_err() {
            self.rpc.begin().answer(code_of(&prepared));
        }
        let (merge, admitted) = prepared?;
        let (pages, stream) = mpsc::channel(1);
        let rpc = Arc::clone(&self.rpc);
        let span = tracing::debug_span!("request", rpc = rpc.name());
        tokio::spawn(send_pages(merge, pages, self.ahead.clone(), rpc, admitted).instrument(span));
        Ok(ReceiverStream::new(stream))
    }

    fn prepare(&self, request: Request<ScanRequest>) -> Result<(Merge<ShardPages>, Admitted), Failure> {
        let caller = caller_of(request.extensions());
        let admitted = self.admission.admit_for(&caller)?;
        let deadline = self.edge.deadlines.stated(Instant::now(), request.metadata())?;
        let forwarded = is_forwarded(request.metadata());
        let origin = request.extensions().get::<Origin>().cloned();
        let outlet = origin.map(|origin| Outlet { origin, deadline_stated: deadline.is_some(), admitted: false });
        let request = request.into_inner();
        check_consistency(request.consistency)?;
        let limits = &self.edge.node.cluster().limits();
        let range = KeyRange::of(&request, limits)?;
        let (rights, prefix) = (self.edge.gate.rights(), needs::common_prefix(&range.start, &range.end));
        rights.check(&caller, |check| check(Action::Read, Resource::Prefix(prefix)))?;
        if let Some(user) = Resource::Prefix(prefix).user() {
            // A scan of one user counts as one request towards the user's quota.
            let claim = Claim::of_caller(Some(&caller), user);
            drop(self.edge.node.evaluators().shares().enter_now(claim, &rights.policy())?);
        }
        let map = self.edge.node.router().shard_map()?;
        let shard_ids = if range.is_empty() { Vec::new() } else { (1..=map.shard_count()).collect() };
        let page = PageSize { pairs: limits.scan_page_pairs, bytes: limits.scan_page_bytes };
        let source = ShardPages {
            edge: Arc::clone(&self.edge),
            caller,
            map,
            prefix: range.start.slice_ref(prefix),
            end: range.end,
            keys_only: request.keys_only,
            consistency: request.consistency,
            deadline,
            forwarded,
            outlet,
        };
        Ok((Merge::new(source, &shard_ids, &range.start, request.limit, page), admitted))
    }
}

async fn send_pages(
    mut merge: Merge<ShardPages>,
    pages: mpsc::Sender<Result<ScanResponse, Status>>,
    ahead: Arc<Semaphore>,
    rpc: Arc<Rpc>,
    _admitted: Admitted,
) {
    let observation = rpc.begin();
    // The permission to keep pairs that were read ahead.
    let mut permit = None;
    loop {
        let place = match tokio::time::timeout(PATIENCE, pages.reserve()).await {
            Ok(place) => place,
            Err(_) => {
                merge.release();
                permit = None;
                pages.reserve().await
            }
        };
        // This fails if the client has left.
        let Ok(place) = place else { return };
        if permit.is_none() {
            permit = ahead.acquire().await.ok();
        }
        let page = merge.next_page().await;
        if ahead.available_permits() == 0 {
            // Other scans may be waiting.
            merge.release();
            permit = None;
        }
        let code = code_of(&page);
        match page {
            Ok(Some(page)) => place.send(Ok(page)),
            Ok(None) => return observation.answer(code),
            Err(failure) => {
                observation.answer(code);
                return place.send(Err(failure.into()));
            }
        }
    }
}

impl PageSource for ShardPages {
    fn follow_splits(&mut self, failure: Failure) -> Result<Vec<(u32, u32)>, Failure> {
        if !self.edge.node.router().has_newer_map(&self.map, &failure) {
            return Err(failure);
        }
        let before = std::mem::replace(&mut self.map, self.edge.node.router().shard_map()?);
        let new = self.map.shards().skip(before.shard_count() as usize);
        Ok(new.map(|(shard_id, slots)| (before.find(slots.first).0, shard_id)).collect())
    }

    async fn page(
        &self,
        shard_id: u32,
        start: Bytes,
        pairs_max: usize,
        bytes_max: usize,
    ) -> Result<ShardScanResult, Failure> {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            return Err(Failure::new(Reason::DeadlineExceeded, "the scan did not end before its deadline"));
        }
        let page_deadline = now + self.edge.deadlines.default;
        let deadline = self.deadline.map_or(page_deadline, |deadline| deadline.min(page_deadline));
        let scan = ShardScan {
            start,
            prefix: self.prefix.clone(),
            end: self.end.clone(),
            max_pairs: u32::try_from(pairs_max).unwrap_or(u32::MAX),
            max_bytes: u32::try_from(bytes_max).unwrap_or(u32::MAX),
            keys_only: self.keys_only,
            slots: self.map.slots_of(shard_id),
        };
        let arrival =
            Arrival { caller: self.caller.clone(), deadline, forwarded: self.forwarded, outlet: self.outlet.clone() };
        // The scan was allowed when it began, and the replica decides again for each page.
        let query = Query::of(&self.caller, query::Kind::Scan(scan), self.consistency);
        match self.edge.read(shard_id, &query, &arrival).await?.value.kind {
            Some(query_result::Kind::Scan(result)) => Ok(result),
            _ => Err(mismatched_reply()),
        }
    }
}
