//! What connections need from their node.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cirrus_gateway::{AbsentNodes, RedisAnswers};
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
use futures::stream::BoxStream;

/// A buffer up to this size counts towards no limit.
pub(crate) const FREE_BYTES: usize = 8 << 10;

/// Verifies one connection's credentials.
#[async_trait]
pub trait Login: Sync {
    /// `secret` is a name and a password. Without one, the connection's certificate counts, if
    /// anything does.
    async fn log_in(&self, secret: Option<[&[u8]; 2]>) -> Result<Arc<dyn Backend>, Failure>;
}

/// The cluster, as one caller may use it. Requests are retried through a change of leader.
#[async_trait]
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
    async fn ask_others(&self, request: &RedisPeerRequest, absent: AbsentNodes) -> RedisAnswers;
    /// Whether this node has been without a quorum for longer than an election takes.
    fn is_cut_off(&self) -> bool;
    /// Counts a command that this node answers by itself, once the caller's credentials, share and
    /// quota allow it.
    async fn admit(&self) -> Result<(), Failure>;
    /// Returns how long the caller's work must pause, to pay for the time that it has taken.
    fn pause_owed(&self) -> Duration;
    /// Runs work, and charges its time to the caller.
    fn measure(&self, work: &mut dyn FnMut());
    /// If the request may write, it takes effect at most once. After any failure but
    /// OUTCOME_UNKNOWN, it has changed nothing.
    async fn execute(
        &self,
        request: RedisExecute,
        may_write: bool,
    ) -> Result<RedisExecuteResponse, Failure>;
    /// Fetches a part of a large reply, or closes it. Retries while its holder is not reached.
    async fn ask_reply_holder(&self, request: RedisReplyRequest) -> Result<RedisResult, Failure>;
    /// Returns all pairs of a scan, which must have a limit.
    async fn scan(&self, request: ScanRequest) -> Result<Vec<KeyValuePair>, Failure>;
    /// Counts the keys that a scan would return.
    async fn count_keys(&self, request: CountKeys) -> Result<KeyCount, Failure>;
    /// See `KeyValue.Watch`.
    async fn watch(
        &self,
        request: WatchRequest,
    ) -> Result<BoxStream<'static, Result<WatchResponse, Failure>>, Failure>;
    /// Returns the nodes and shards, as this node knows them.
    async fn status(&self) -> Result<StatusResponse, Failure>;
}
