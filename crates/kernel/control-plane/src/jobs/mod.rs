//! The life cycle of long jobs.
//!
//! ```text
//! a request ─► stored in the catalog ─► step, step, … on the catalog's leader ─► done, or failed
//!                      ▲                          │
//!                      └── progress ◄─────────────┘
//! ```
//!
//! The catalog has all that is known of a job. So a pause or a cancellation is a change of the
//! catalog, after which the job is no longer due, and a new leader goes on like the old one. A
//! [`JobWorker`] reads its jobs, and supplies their step. A [`JobList`] describes them for
//! operators. No step begins while the cluster is being recovered.

mod listing;
mod pace;
mod runner;

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::View;
use cirrus_platform::tasks::{Cadence, Tasks};
use cirrus_proto::Failure;
use cirrus_routing::RequestPath;
use parking_lot::Mutex;

use self::listing::Lister;
pub use self::listing::{JobList, read_jobs};
pub use self::pace::Pace;
use self::runner::Runner;

/// Time limit for each request of a job.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// When a job's next step begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Without a pause, since the step has kept its own pace.
    AtOnce,
    /// In the next regular round, if the job is still due.
    Later,
}

/// Does the work of one kind of job, on the catalog's leader.
pub trait JobWorker: Send + Sync + 'static {
    /// A job as the catalog has it. It must change whenever somebody makes progress with it.
    type Job: PartialEq + Send + Sync;

    /// Names the work in the log, as the subject of "… failed".
    const NAME: &str;
    /// How often the catalog is checked for jobs.
    const CADENCE: Cadence;
    /// Whether a failure that may pass is worth a warning, since it ends a long attempt.
    const WARNS_OF_RETRIES: bool = false;
    /// Maximum number of jobs whose steps run at once.
    const JOBS_AT_ONCE_MAX: usize = usize::MAX;

    /// Returns the jobs that have work to do.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable.
    fn read(catalog: &dyn View) -> Result<Vec<Self::Job>, Failure>;

    /// Returns how long a job must stay unchanged before its next step, since the node that has
    /// begun it may still work on it.
    fn patience(_job: &Self::Job) -> Duration {
        Duration::ZERO
    }

    /// Returns what all shards must know of a job before its step, if anything. Whenever that
    /// changes, they are made to require the present catalog.
    fn version(_job: &Self::Job) -> Option<String> {
        None
    }

    /// Does a part of a job, or all of it, and stores the progress in the catalog. An earlier
    /// leader may still be doing the same. The step is repeated after a failure.
    fn step(&self, job: &Self::Job) -> impl Future<Output = Result<NextStep, Failure>> + Send;

    /// Learns that a job's step cannot begin, since a shard does not confirm its version.
    fn note_waiting(
        &self,
        _job: &Self::Job,
        _cause: &Failure,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    /// Removes what ended jobs have left. Every node calls this in each round, and a failure ends
    /// the round.
    fn tidy_up(&self) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }
}

/// A node's kinds of jobs.
pub struct Jobs {
    path: RequestPath,
    listers: Mutex<Vec<Lister>>,
}

impl Jobs {
    pub(crate) fn new(path: &RequestPath) -> Jobs {
        Jobs {
            path: path.clone(),
            listers: Mutex::default(),
        }
    }

    /// Runs the jobs of a kind whenever this node leads the catalog.
    pub fn run(&self, kind: &Arc<impl JobWorker>, tasks: &Tasks) {
        tasks.start(Runner::new(&self.path, kind));
    }
}
