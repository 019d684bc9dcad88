//! `Cluster.Verify`: compares the replicas of each shard, and reports the results to a client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::{Messages, Stopping, messages_of};
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::v1::{VerifyOutcome, VerifyRequest, VerifyResponse};
use tokio::sync::mpsc;

use crate::Verifier;

/// Default rate at which each replica is read, in bytes of keys and values per second. This takes a
/// few percent of a processor.
const RATE_DEFAULT: u64 = 64 * 1024 * 1024;
/// Minimum rate. At a lower rate, reading a replica would take hours, and RocksDB could not delete
/// outdated files in the meantime.
const RATE_MIN: u64 = 1024 * 1024;
/// How often to send a waiting client a sign that the verification is still running.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(250);

/// The shards to verify, and the rate in bytes per second.
pub(crate) struct Plan {
    shard_ids: Vec<u32>,
    rate: u64,
}

impl Plan {
    /// Validates a request. Without ids, it is for all shards, and a rate of 0 stands for the
    /// default. `last` is the highest id of a shard.
    pub(crate) fn of(request: VerifyRequest, last: u32) -> Result<Plan, Failure> {
        let mut shard_ids = request.shard_ids;
        // There are `last + 1` shards, including the catalog's.
        if shard_ids.len() > last as usize + 1 {
            let problem = format!(
                "has {} ids, and the limit is {}, the number of shards",
                shard_ids.len(),
                last + 1
            );
            return Err(Failure::invalid_field("shard_ids", problem));
        }
        if let Some(unknown) = shard_ids.iter().find(|shard_id| **shard_id > last) {
            let problem = format!("there is no shard {unknown}; the highest shard id is {last}");
            return Err(Failure::invalid_field("shard_ids", problem));
        }
        if shard_ids.is_empty() {
            shard_ids = (cirrus_catalog::CATALOG_SHARD..=last).collect();
        }

        let rate = match request.bytes_per_second {
            0 => RATE_DEFAULT,
            rate if rate < RATE_MIN => {
                let problem = format!("{rate} is below the minimum of {RATE_MIN}");
                return Err(Failure::invalid_field("bytes_per_second", problem));
            }
            rate => rate,
        };
        Ok(Plan { shard_ids, rate })
    }
}

/// Starts a verification.
pub(crate) fn start(
    verifier: &Arc<Verifier>,
    stopping: &Stopping,
    permit: Permit,
    Plan { shard_ids, rate }: Plan,
) -> Messages<VerifyResponse> {
    let (messages, stream) = mpsc::channel(1);
    let verifier = Arc::clone(verifier);
    let mut stopping = stopping.clone();
    tokio::spawn(async move {
        let _permit = permit;
        let mut silent = BTreeMap::new();
        for shard_id in shard_ids {
            let verified = tokio::select! {
                verified = verifier.verify_shard(shard_id, rate, &mut silent) => verified,
                () = show_life(shard_id, &messages) => return,
                failure = stopping.wait() => {
                    // If this fails, the client has left and needs no answer.
                    let _ = messages.send(Err(failure)).await;
                    return;
                }
            };
            if messages.send(Ok(verified)).await.is_err() {
                return;
            }
        }
    });
    messages_of(stream)
}

/// Reports periodically that the shard is being verified, until the client leaves.
async fn show_life(shard_id: u32, messages: &mpsc::Sender<Result<VerifyResponse, Failure>>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(SIGN_OF_LIFE_INTERVAL) => {}
            () = messages.closed() => return,
        }

        let under_way = VerifyResponse {
            shard_id,
            outcome: VerifyOutcome::UnderWay.into(),
            ..Default::default()
        };
        // If the channel is full, the client is slow, and still has an earlier message to read.
        if let Err(mpsc::error::TrySendError::Closed(_)) = messages.try_send(Ok(under_way)) {
            return;
        }
    }
}
