//! What connections need from their node.
//!
//! The methods box their futures by hand, since `async_trait` adds bounds between lifetimes, under
//! which the compiler does not cache its proofs of `Send` and becomes very slow.

use std::sync::Arc;
use std::time::Duration;

use cirrus_limiter::{Limiter, Reservation, Tenant};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Caller, CountKeys, KeyCount, RedisExecute, RedisPeerRequest, RedisReplyRequest,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{
    KeyValuePair, RedisExecuteResponse, RedisResult, ScanRequest, StatusResponse, WatchRequest,
    WatchResponse,
};
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use crate::{AbsentNodes, RedisAnswers};

/// A buffer up to this size counts towards no limit.
pub(crate) const FREE_BYTES: usize = 8 << 10;

/// Verifies one connection's credentials.
pub trait Login: Sync {
    /// `secret` is a name and a password. Without one, the connection's certificate counts, if
    /// anything does.
    fn log_in<'a>(
        &'a self,
        secret: Option<[&'a [u8]; 2]>,
    ) -> BoxFuture<'a, Result<Arc<dyn Backend>, Failure>>;
}

/// The cluster, as one caller may use it. Requests are retried through a change of leader.
pub trait Backend: Send + Sync {
    /// Returns who has logged in.
    fn caller(&self) -> &Caller;
    /// Returns the current limits.
    fn limits(&self) -> Limits;
    /// Returns the node's time, in Unix milliseconds.
    fn now_ms(&self) -> u64;
    /// Returns for whom the connection's memory counts.
    fn tenant(&self) -> Tenant;
    /// Returns the limiter of all connections' buffers, which counts kibibytes.
    fn buffers(&self) -> &Limiter;
    /// Makes a reservation cover a buffer of this size, from the caller's share.
    fn reserve(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), Failure> {
        let kibibytes = bytes.saturating_sub(FREE_BYTES).div_ceil(1024);
        reservation.try_resize(self.buffers(), self.tenant(), kibibytes)
    }
    /// Returns how often the only user of the caller's token has been erased; 0 for other callers.
    fn erasures(&self) -> u32;
    /// Returns why the caller's credentials no longer count, if that is so.
    fn revocation(&self) -> Option<Failure>;
    /// Checks that this node's copy of the rights lets the caller read a stored key. A refusal is
    /// audited.
    fn check_read(&self, key: &[u8]) -> Result<(), Failure>;
    /// Whether that copy lets the caller read the stored keys with this prefix.
    fn may_read_prefix(&self, prefix: &[u8]) -> bool;
    /// Returns how many nodes have a lower id than this one.
    fn node_rank(&self) -> u64;
    /// Passes a request to [`Service::answer_peer`](crate::Service::answer_peer) on all other nodes
    /// that are reached.
    fn ask_others<'a>(
        &'a self,
        request: &'a RedisPeerRequest,
        absent: AbsentNodes,
    ) -> BoxFuture<'a, RedisAnswers>;
    /// Whether this node has been without a quorum for longer than an election takes.
    fn is_cut_off(&self) -> bool;
    /// Counts a command that this node answers by itself, once the caller's credentials, share and
    /// quota allow it.
    fn admit(&self) -> BoxFuture<'_, Result<(), Failure>>;
    /// Returns how long the caller's work must pause, to pay for the time that it has taken.
    fn pause_owed(&self) -> Duration;
    /// Runs work, and charges its time to the caller.
    fn measure(&self, work: &mut dyn FnMut());
    /// If the request may write, it takes effect at most once. After any failure but
    /// OUTCOME_UNKNOWN, it has changed nothing. Its jobs must be those of the task's requesters, in
    /// the same order. The units of a requester who leaves are reported as postponed.
    fn execute(
        &self,
        request: RedisExecute,
        may_write: bool,
    ) -> BoxFuture<'_, Result<RedisExecuteResponse, Failure>>;
    /// Fetches a part of a large reply, or closes it. Retries while its holder is not reached.
    fn ask_reply_holder(
        &self,
        request: RedisReplyRequest,
    ) -> BoxFuture<'_, Result<RedisResult, Failure>>;
    /// Returns all pairs of a scan, which must have a limit.
    fn scan(&self, request: ScanRequest) -> BoxFuture<'_, Result<Vec<KeyValuePair>, Failure>>;
    /// Counts the keys that a scan would return.
    fn count_keys(&self, request: CountKeys) -> BoxFuture<'_, Result<KeyCount, Failure>>;
    /// See `KeyValue.Watch`.
    fn watch(
        &self,
        request: WatchRequest,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Result<WatchResponse, Failure>>, Failure>>;
    /// Returns the nodes and shards, as this node knows them.
    fn status(&self) -> BoxFuture<'_, Result<StatusResponse, Failure>>;
}
