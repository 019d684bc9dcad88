//! Spreads the requests of a step over time, and ends the step if its job is changed.

use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use super::JobWorker;
use super::runner::leading_catalog;

/// One request after another reaches about this rate. A higher one needs several at once.
const RATE_OF_ONE: u32 = 100;

/// The pace of one step's batches.
pub struct Pace<'j, K: JobWorker> {
    path: &'j RequestPath,
    job: &'j K::Job,
    /// Requests per second; at least 1.
    rate: u32,
    /// The catalog's next index when the job was last found unchanged.
    checked_at: Option<u64>,
    /// When the present batch began.
    began: Instant,
}

impl<'j, K: JobWorker> Pace<'j, K> {
    /// Creates the pace for a rate in requests per second, which must be at least 1.
    pub fn new(path: &'j RequestPath, job: &'j K::Job, rate: u32) -> Self {
        Pace {
            path,
            job,
            rate,
            checked_at: None,
            began: Instant::now(),
        }
    }

    /// Returns the number of requests that must run at once to reach the rate, up to `count_max`.
    pub fn batch_size(&self, count_max: u32) -> usize {
        (self.rate / RATE_OF_ONE).clamp(1, count_max) as usize
    }

    /// Returns whether the step may go on. It may not once the job has been changed, or this node
    /// no longer leads.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable.
    pub async fn begin_batch(&mut self) -> Result<bool, Failure> {
        self.began = Instant::now();
        let Some(catalog) = leading_catalog(self.path) else {
            return Ok(false);
        };
        let position = Some(catalog.applied_next());
        if position == self.checked_at {
            return Ok(true);
        }
        self.checked_at = position;
        Ok(catalog.read_state(K::read).await?.contains(self.job))
    }

    /// Waits until a batch with this many requests has taken its time.
    pub async fn end_batch(&self, request_count: usize) {
        if request_count > 0 {
            let batch_time = Duration::from_secs(request_count as u64) / self.rate;
            tokio::time::sleep_until(self.began + batch_time).await;
        }
    }
}
