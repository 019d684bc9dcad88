//! Plans the steps of a job, which retries or drops all timers and messages that meet some
//! conditions. A step has three parts, and any node can take over after each of them:
//!
//! 1. List a page from the job's `position` on ([`next_page_request`]).
//! 2. Store [`JobStep::counted`] in the catalog, unless another node has stored a step first.
//! 3. Change [`JobStep::timers`], and store [`JobStep::changed`] in the same way.
//!
//! The page is counted before it is changed, since nobody could count it afterwards. A node that
//! takes over lists the same page again, and counts nothing before `counted_until`.
//!
//! A drop takes only what existed when it began. Times cannot tell that, since each shard has its
//! own clock, and imports and restores store old times. Instead, whatever is stored while drops are
//! running notes their [tokens](drop_token), and a drop spares all that has its token.

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_proto::internal::v1::StoredTimerJob;
use cirrus_proto::v1::{self, ListTimersRequest, ListTimersResponse, TimerAction, TimerState};
use sha2::{Digest as _, Sha256};

use crate::{PAGE_SIZE_MAX, filter};

/// Stands in place of a [token](drop_token) in what does not belong to a drop.
pub const NO_DROP: u64 = 0;

/// Returns the number that identifies a drop; [`NO_DROP`] for a retry. It differs from that of an
/// earlier job with the same id.
pub fn drop_token(job: &StoredTimerJob) -> u64 {
    let request = match &job.request {
        Some(request) if request.action() == TimerAction::Drop => request,
        _ => return NO_DROP,
    };

    let mut hasher = Sha256::new();
    hasher.update(job.began_at_ms.to_be_bytes());
    hasher.update(request.job_id.as_bytes());
    nonzero_hash(hasher)
}

/// Returns the first bytes of a hash as a number that is never 0. Shards store such numbers.
pub(crate) fn nonzero_hash(hasher: Sha256) -> u64 {
    let mut first_bytes = [0; size_of::<u64>()];
    first_bytes.copy_from_slice(&hasher.finalize()[..size_of::<u64>()]);
    u64::from_be_bytes(first_bytes).max(1)
}

/// Returns a job after it has ended early.
pub fn cancelled(job: StoredTimerJob) -> StoredTimerJob {
    StoredTimerJob {
        is_done: true,
        is_cancelled: true,
        ..job
    }
}

/// Returns what clients learn of a job's progress.
pub fn progress_of(job: &StoredTimerJob) -> v1::ChangeMatchingTimersResponse {
    v1::ChangeMatchingTimersResponse {
        changed: job.changed,
        is_done: job.is_done,
        is_cancelled: job.is_cancelled,
    }
}

/// What a job does with one page.
#[derive(Clone, Debug)]
pub struct JobStep {
    /// The job with this page counted.
    pub counted: StoredTimerJob,
    /// The timers and messages to change.
    pub timers: Vec<v1::Timer>,
    /// Where the next page begins; `None` if this is the last step.
    next_position: Option<Bytes>,
}

impl JobStep {
    /// Returns the job after its timers were changed. `stored` is the job as the catalog has stored
    /// it for this step.
    pub fn changed(&self, stored: StoredTimerJob) -> StoredTimerJob {
        match &self.next_position {
            Some(position) => StoredTimerJob {
                position: position.clone(),
                ..stored
            },
            None => StoredTimerJob {
                is_done: true,
                ..stored
            },
        }
    }
}

/// Returns the request for the page of a job's next step.
pub fn next_page_request(job: &StoredTimerJob) -> ListTimersRequest {
    let request = job.request.clone().unwrap_or_default();
    ListTimersRequest {
        page_size: PAGE_SIZE_MAX as u32,
        page_token: job.position.clone(),
        ..filter::of_job(&request)
    }
}

/// Plans the step for the page that [`next_page_request`] has asked for.
pub fn plan_step(job: &StoredTimerJob, page: ListTimersResponse) -> JobStep {
    let request = job.request.clone().unwrap_or_default();
    let limit = match request.limit {
        0 => u64::MAX,
        limit => limit,
    };
    let has_next_page = !page.next_page_token.is_empty();
    let mut step = JobStep {
        counted: job.clone(),
        timers: Vec::new(),
        next_position: has_next_page.then_some(page.next_page_token),
    };

    for timer in page.timers {
        // A retry would change nothing in one that has not failed.
        if request.action() == TimerAction::Retry && timer.state() == TimerState::Waiting {
            continue;
        }

        let key = timer.id.as_ref().map(record_key).unwrap_or_default();
        let is_counted = key < job.counted_until;
        if !is_counted {
            if step.counted.changed >= limit {
                step.next_position = None;
                break;
            }
            step.counted.changed += 1;
            // This is the first key after the timer's own.
            step.counted.counted_until = [&key[..], &[0]].concat().into();
        }
        step.timers.push(timer);
    }
    step
}
