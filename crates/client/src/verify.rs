//! Compares replicas. This takes as long as reading them completely.

use cirrus_proto::v1::{VerifyOutcome, VerifyRequest, VerifyResponse};

use crate::{Client, ClientError};

const VERIFY: &str = "/cirrus.v1.Cluster/Verify";

impl Client {
    /// Compares the replicas of each shard, and calls `found` with each result as soon as it is known. The client's timeout applies to the
    /// time between two messages, and not to the whole comparison. The node sends several messages per second. If the node is lost, the
    /// caller must start again.
    pub async fn verify(
        &self,
        request: VerifyRequest,
        mut found: impl FnMut(VerifyResponse),
    ) -> Result<(), ClientError> {
        self.run_job(VERIFY, &request, |shard: VerifyResponse| {
            if shard.outcome() != VerifyOutcome::UnderWay {
                found(shard);
            }
        })
        .await
    }
}
