//! Runs the queued calls with both versions, one at a time.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Policy, needs};
use cirrus_catalog::releases::Candidate;
use cirrus_evaluator::{Callee, TokenBucket, not_read_only};
use cirrus_kv::Transaction;
use cirrus_lua::{CallOutcome, LibrarySource, LogLine, LogSink, Runtime, check_trigger};
use cirrus_platform::threads;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{CallRequest, ShadowFunctionReport};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Leak, Suspect};
use cirrus_sql_evaluator::databases_for_shadow;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::ShadowContext;
use super::comparison::{Comparison, Run, report_crash};
use super::job::Job;
use super::tally::Skip;

/// The share of the time in which the worker may be busy. Waiting for a processor or the disk
/// counts, too, so a node under load compares fewer calls.
const DUTY_CYCLE: f64 = 0.25;
/// An older job is skipped, since its snapshot keeps old data from being freed.
const JOB_AGE_MAX: Duration = Duration::from_secs(2);
/// After this time without a job, the virtual machines are dropped, with all data in their heaps.
const IDLE_TIME_MAX: Duration = Duration::from_secs(2);

/// Compares the jobs until the node stops.
pub(super) async fn run(context: Arc<ShadowContext>, mut jobs: mpsc::Receiver<Job>) {
    let mut budget = TokenBucket::new(DUTY_CYCLE, Instant::now());
    let mut runners = None;
    loop {
        let job = tokio::select! {
            biased;
            job = jobs.recv() => job,
            () = tokio::time::sleep(IDLE_TIME_MAX), if runners.is_some() => {
                runners = None;
                continue;
            }
        };
        let Some(job) = job else {
            return;
        };

        let pause = budget.wait(Instant::now());
        if job.captured_at.elapsed() + pause > JOB_AGE_MAX {
            job.shadow
                .tally(&context.node.rights)
                .add(Skip::Load.report(&job.request.procedure));
            continue;
        }
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }

        let began = Instant::now();
        runners = process(context.clone(), job, runners).await;
        budget.take(began.elapsed().as_secs_f64(), Instant::now());
    }
}

/// Compares a job on another thread, and records that. Returns the runners for the next one.
async fn process(
    context: Arc<ShadowContext>,
    job: Job,
    idle: Option<Box<Runners>>,
) -> Option<Box<Runners>> {
    let shadow = job.shadow.clone();
    let procedure = job.request.procedure.clone();
    let key_ring_version = job.key_ring_version;
    let rights = context.node.rights.clone();

    let work = move || {
        // The candidates of two shadows may have the same version numbers.
        let shadow_id = job.shadow.id;
        let mut runners = match idle {
            Some(runners) if runners.shadow_id == shadow_id => runners,
            _ => Box::new(Runners::new(&context, shadow_id)),
        };

        // If the candidate crashes, its source is blocked, and none of the caller's calls.
        let active = &job.active.runnable;
        let candidate = job.candidate.release.runnable(&active.source.name);
        let code = code_of(&candidate.as_ref().unwrap_or(active).source);
        let suspect = Suspect::definition(&code);
        let compare = |runners: &mut Runners| runners.compare(&context, &job);
        let report = match context
            .node
            .quarantine
            .run_with(&suspect, &mut *runners, compare)
        {
            Ok(Ok(report)) => report,
            Ok(Err(skip)) => skip.report(&job.request.procedure),
            Err(failure) => report_crash(&job, &failure),
        };
        Processed {
            report,
            runners: Some(runners),
        }
    };

    let processed = run_on_thread(&procedure, work).await;
    shadow.record(processed.report, key_ring_version, &rights);
    processed.runners
}

/// Returns what identifies a library for the quarantine. With its modules in it, a release that
/// repairs only a module is no longer blocked.
fn code_of(library: &LibrarySource) -> Vec<u8> {
    let mut code = library.source.to_vec();
    for module in &library.modules {
        code.extend_from_slice(&module.source);
    }
    code
}

/// What a job leaves behind.
struct Processed {
    report: ShadowFunctionReport,
    /// `None` after a panic.
    runners: Option<Box<Runners>>,
}

/// Runs a comparison. If that panics, its call counts as incomparable, since it may have differed.
async fn run_on_thread(
    procedure: &str,
    work: impl FnOnce() -> Processed + Send + 'static,
) -> Processed {
    threads::spawn_blocking(work).await.unwrap_or_else(|error| {
        tracing::error!(
            %error,
            "a procedure call's comparison in a shadow deploy crashed, and counts as INCOMPARABLE; \
             clients are not affected, but please report this as a bug"
        );
        Processed {
            report: Skip::Incomparable.report(procedure),
            runners: None,
        }
    })
}

/// What one shadow reuses from call to call.
struct Runners {
    shadow_id: u64,
    active: Runtime,
    candidate: Runtime,
    /// The rights after the release. They have the version of those from which they were made.
    candidate_policy: Option<Arc<Policy>>,
}

impl Leak for Runners {
    fn leak(&mut self) {
        self.active.reset_after_abort();
        self.candidate.reset_after_abort();
    }
}

impl Runners {
    fn new(context: &ShadowContext, shadow_id: u64) -> Self {
        let settings = &context.node.settings;
        let runtime =
            || Runtime::new(settings.limits, settings.lua_extensions, 0).with_log(Arc::new(NoLog));
        Runners {
            shadow_id,
            active: runtime(),
            candidate: runtime(),
            candidate_policy: None,
        }
    }

    fn compare(
        &mut self,
        context: &ShadowContext,
        job: &Job,
    ) -> Result<ShadowFunctionReport, Skip> {
        let head = job.head()?;
        let shard_slots = context.node.catalog.slots_of(job.shard_id, &head)?;
        let active_view = job.isolation(&head, shard_slots);
        let candidate_view = job.isolation(&head, shard_slots);

        let active = Version {
            context,
            job,
            request: &job.request,
            policy: job.policy.clone(),
            candidate: None,
        };
        let candidate = Version {
            context,
            job,
            request: &job.candidate_request,
            policy: self.policy_after_release(job)?,
            candidate: Some(&job.candidate.release),
        };
        let mut run_active = || active.run(&mut self.active, job.begin(&active_view, head)?);
        let mut run_candidate =
            || candidate.run(&mut self.candidate, job.begin(&candidate_view, head)?);

        // The second run finds the caches warm, so either version must be the first as often.
        let early_candidate = rand::random::<bool>().then(&mut run_candidate);
        let comparison = Comparison {
            context,
            job,
            shard_slots,
            active: run_active()?,
            candidate: early_candidate.unwrap_or_else(run_candidate)?,
        };
        comparison.report()
    }

    fn policy_after_release(&mut self, job: &Job) -> Result<Option<Arc<Policy>>, Failure> {
        let Some(before) = job.policy.as_deref().map(Policy::stored) else {
            return Ok(None);
        };
        let cached = self.candidate_policy.as_ref();
        if cached.is_none_or(|policy| policy.stored().version != before.version) {
            let after = Policy::new(job.candidate.release.rights_after(before.clone()))?;
            self.candidate_policy = Some(Arc::new(after));
        }
        Ok(self.candidate_policy.clone())
    }
}

/// A job as the active version or the candidate sees it.
struct Version<'j> {
    context: &'j ShadowContext,
    job: &'j Job,
    request: &'j CallRequest,
    policy: Option<Arc<Policy>>,
    /// `None` for the active version.
    candidate: Option<&'j Candidate>,
}

impl Version<'_> {
    fn run<'v>(
        &self,
        runtime: &mut Runtime,
        mut transaction: Transaction<'v>,
    ) -> Result<Run<'v>, Skip> {
        let start = transaction.savepoint();
        let (outcome, cpu) = match self.resolve() {
            Ok(callee) => {
                let outcome = self.call(runtime, &callee, &mut transaction);
                (outcome, runtime.cpu_of_last_call())
            }
            Err(refusal) => (Err(refusal), Duration::ZERO),
        };

        // The live call had all the data that it needed. If the active version misses some, the
        // snapshot lacks a write that was still on its way.
        if transaction.is_discarded() && self.candidate.is_some() {
            return Err(Skip::Incomparable);
        }
        if transaction.is_discarded()
            || outcome
                .as_ref()
                .is_err_and(|failure| failure.reason == Reason::NotReady || is_stall(failure, cpu))
        {
            return Err(Skip::Load);
        }
        if outcome.as_ref().is_err_and(Failure::is_node_fault) {
            return Err(Skip::Incomparable);
        }

        Ok(Run {
            result: outcome.map(|outcome| outcome.result),
            cpu,
            transaction,
            start,
        })
    }

    /// Finds the procedure, and refuses the call wherever a live one would be refused.
    fn resolve(&self) -> Result<Callee<'_>, Failure> {
        let Version { job, request, .. } = *self;
        let procedure = ProcedureName::parse(&request.procedure)?;
        let mut found = job.active.clone();
        if let Some(candidate) = self.candidate {
            found.runnable = candidate.runnable(procedure.library)?;
        }
        found.runnable.check_callable(procedure.function)?;

        let principal = job.principal.as_principal();
        let callee = Callee::new(procedure, found, self.policy.clone(), principal, request);
        check_trigger(&request.procedure, callee.declaration(), job.trigger)?;
        if job.must_be_read_only && !callee.is_read_only() {
            return Err(not_read_only(request));
        }
        check_caller(request, &callee)?;
        Ok(callee)
    }

    fn call(
        &self,
        runtime: &mut Runtime,
        callee: &Callee<'_>,
        transaction: &mut Transaction<'_>,
    ) -> Result<CallOutcome, Failure> {
        let changed = match self.candidate {
            Some(_) => self.job.candidate.schemas.clone(),
            None => Arc::default(),
        };
        let catalog = callee.found.catalog.clone();
        let mut databases = databases_for_shadow(self.context.sql_limits, catalog, changed);
        callee.rehearse(
            runtime,
            self.request,
            self.candidate,
            transaction,
            Some(&mut databases),
        )
    }
}

/// Whether a run was killed for its elapsed time, with less than half of its processor time used.
/// That happens to any version if the machine stalls.
fn is_stall(failure: &Failure, cpu: Duration) -> bool {
    if failure.reason != Reason::CallTimeout {
        return false;
    }

    // A declaration may have lowered the node's limit.
    let limit = failure.metadata.get("limit");
    let limit_ms = limit.and_then(|text| text.parse::<u64>().ok());
    limit_ms.is_some_and(|limit_ms| cpu < Duration::from_millis(limit_ms) / 2)
}

/// Checks the caller's right to the call, and leaves nothing in the audit log.
fn check_caller(request: &CallRequest, callee: &Callee<'_>) -> Result<(), Failure> {
    let (Principal::Client(caller), Some(policy)) = (callee.principal, &callee.policy) else {
        return Ok(());
    };
    let demoted = callee.demoted_guest(caller);
    let caller = demoted.as_ref().unwrap_or(caller);
    needs::of_call(request, callee.is_read_only(), &mut |action, resource| {
        let decision = policy.decide(caller, action, &resource);
        if decision.allowed {
            return Ok(());
        }
        Err(decision.refusal(&caller.label(), action, &resource))
    })
}

/// Drops a shadow's log lines, which would tell of things that have not happened.
struct NoLog;

impl LogSink for NoLog {
    fn write(&self, _: LogLine<'_>) {}

    fn is_exclusive(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_comparison_that_panics_counts_as_incomparable() {
        let processed = run_on_thread("app.f", || panic!("a bug in the comparison")).await;
        assert_eq!(processed.report.procedure, "app.f");
        assert_eq!(processed.report.skipped_incomparable, 1);
    }

    #[test]
    fn only_a_timeout_far_below_its_limit_is_blamed_on_the_machine() {
        let failure = |reason| Failure::new(reason, "killed").with("limit", 100);
        let little = Duration::from_millis(3);
        let nearly_all = Duration::from_millis(95);
        assert!(is_stall(&failure(Reason::CallTimeout), little));
        assert!(!is_stall(&failure(Reason::CallTimeout), nearly_all));
        assert!(!is_stall(&failure(Reason::SqlMemory), little));
    }
}
