//! Sends a request a second time if the store leaves it unanswered. Stores lose a request now and
//! then, and the archive would stand still until the client's timeout of 30 seconds.

use std::time::Duration;

use cirrus_proto::Failure;
use tokio::sync::Semaphore;

/// Amazon recommends repeating a small request after this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// An upload gets further time, as if it went at this rate.
const BYTES_PER_SECOND: f64 = (1 << 20) as f64;
/// If the store or the network is slow altogether, second requests must add little to its load.
const HEDGES_MAX: usize = 4;

pub(crate) struct Hedging {
    permits: Semaphore,
}

impl Default for Hedging {
    fn default() -> Self {
        Hedging {
            permits: Semaphore::new(HEDGES_MAX),
        }
    }
}

impl Hedging {
    /// Returns the first attempt's outcome, unless the second attempt succeeds before. Both may
    /// reach the store, in any order.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        upload_bytes: usize,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, Failure> {
        let upload_time = Duration::from_secs_f64(upload_bytes as f64 / BYTES_PER_SECOND);
        let first = attempt();
        let second = async {
            tokio::time::sleep(PATIENCE + upload_time).await;
            let _permit = self.permits.acquire().await;
            attempt().await
        };

        tokio::select! {
            biased;
            outcome = first => outcome,
            Ok(answer) = second => Ok(answer),
        }
    }
}
