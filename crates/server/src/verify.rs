//! `Cluster.Verify`: compares the replicas of each shard, and reports the results to a client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::v1::{VerifyOutcome, VerifyRequest, VerifyResponse};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use crate::admission::Admission;
use crate::edge::{Edge, code_of};
use crate::observation::Rpc;
use crate::stop::stops;

/// Default rate at which each replica is read, in bytes of keys and values per second. This takes a few percent of a processor.
const RATE_DEFAULT: u64 = 64 * 1024 * 1024;
/// Minimum rate. At a lower rate, reading a replica would take hours, and RocksDB could not delete outdated files in the meantime.
const RATE_MIN: u64 = 1024 * 1024;
/// Maximum number of concurrent verifications. More would not be faster, because a node hashes only one replica at a time.
const VERIFICATIONS_MAX: usize = 1;
/// How often to send a waiting client a sign that the verification is still running.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(250);

/// Serves verifications.
pub(crate) struct Verifications {
    edge: Arc<Edge>,
    admission: Admission,
    rpc: Rpc,
    stopping: watch::Receiver<bool>,
}

impl Verifications {
    /// Creates the service for verifications. `stopping` becomes true when the node stops, which ends a running verification.
    pub(crate) fn new(edge: Arc<Edge>, stopping: watch::Receiver<bool>) -> Self {
        let admission = Admission::new("verifications", VERIFICATIONS_MAX);
        Verifications { edge, admission, rpc: Rpc::new("Cluster/Verify"), stopping }
    }

    /// Starts a verification. In the metrics, the request counts as answered once the stream is open.
    pub(crate) fn start(
        &self,
        request: Request<VerifyRequest>,
    ) -> Result<ReceiverStream<Result<VerifyResponse, Status>>, Failure> {
        let observation = self.rpc.begin();
        let started = self.check(request.into_inner()).and_then(|checked| Ok((checked, self.admission.admit()?)));
        observation.answer(code_of(&started));
        let ((shard_ids, rate), admitted) = started?;
        let (messages, stream) = mpsc::channel(1);
        let edge = Arc::clone(&self.edge);
        let mut stopping = self.stopping.clone();
        tokio::spawn(async move {
            let _admitted = admitted;
            let mut silent = BTreeMap::new();
            for shard_id in shard_ids {
                let verified = tokio::select! {
                    verified = edge.node.verifier().verify_shard(shard_id, rate, &mut silent) => verified,
                    () = show_life(shard_id, &messages) => return,
                    stopping = stops(&mut stopping) => {
                        // If this fails, the client has left and needs no answer.
                        let _ = messages.send(Err(stopping.into())).await;
                        return;
                    }
                };
                if messages.send(Ok(verified)).await.is_err() {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// Returns the shards to verify and the rate, or fails if the request is invalid.
    fn check(&self, request: VerifyRequest) -> Result<(Vec<u32>, u64), Failure> {
        let last = self.edge.node.router().shard_map()?.shard_count();
        let shard_ids: Vec<u32> = match &request.shard_ids[..] {
            [] => (cirrus_evaluator::catalog::CATALOG_SHARD..=last).collect(),
            some if some.len() > last as usize + 1 => {
                let problem = format!("has {} ids, and the limit is {}, the number of shards", some.len(), last + 1);
                return Err(Failure::invalid_field("shard_ids", problem));
            }
            some => some.to_vec(),
        };
        if let Some(unknown) = shard_ids.iter().find(|asked| **asked > last) {
            let problem = format!("there is no shard {unknown}; the last is {last}");
            return Err(Failure::invalid_field("shard_ids", problem));
        }
        match request.bytes_per_second {
            0 => Ok((shard_ids, RATE_DEFAULT)),
            rate if rate < RATE_MIN => {
                let problem = format!("{rate} is below the least, {RATE_MIN}");
                Err(Failure::invalid_field("bytes_per_second", problem))
            }
            rate => Ok((shard_ids, rate)),
        }
    }
}

/// Reports periodically that the shard is being verified, until the client leaves.
async fn show_life(shard_id: u32, messages: &mpsc::Sender<Result<VerifyResponse, Status>>) {
    let under_way = || VerifyResponse { shard_id, outcome: VerifyOutcome::UnderWay.into(), ..Default::default() };
    let send = async || {
        tokio::time::sleep(SIGN_OF_LIFE_INTERVAL).await;
        // If the channel is full, the client is slow, and still has an earlier message to read.
        !matches!(messages.try_send(Ok(under_way())), Err(mpsc::error::TrySendError::Closed(_)))
    };
    while tokio::select! { listened = send() => listened, () = messages.closed() => false } {}
}
