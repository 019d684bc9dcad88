//! Answers `ListJobs` with the jobs of the kinds that the caller may see.

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_catalog::Reads;
use cirrus_gateway::{Gateway, Need, Records, RequestContext};
use cirrus_platform::threads;
use cirrus_proto::v1::{Job, JobKind, ListJobsResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::RequestPath;
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, timeout_at};

use super::Jobs;

/// Describes some jobs for operators.
pub trait JobList: Send + Sync + 'static {
    /// Returns those that the cluster remembers, even if they have ended. This node's replica of
    /// the catalog has just caught up.
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>>;
}

/// Reads jobs for a [`JobList`] from this node's replica of the catalog, on another thread.
///
/// # Errors
/// Those of `read`; DEADLINE_EXCEEDED; NOT_READY while the cluster is being restored, since no
/// other job runs then.
pub async fn read_jobs<T: Send + 'static>(
    path: &RequestPath,
    read: fn(&dyn Reads) -> Result<T, Failure>,
    deadline: Instant,
) -> Result<T, Failure> {
    path.cluster.check_not_restoring(None)?;
    let catalog = path.evaluators.catalog().current()?;

    let reading = threads::spawn_blocking(move || catalog.read(|reads| read(reads)));
    match timeout_at(deadline, reading).await {
        Ok(outcome) => outcome?,
        Err(_) => Err(Failure::new(
            Reason::DeadlineExceeded,
            "this node's disk did not return the jobs in time; retry on another node",
        )),
    }
}

/// A registered [`JobList`].
#[derive(Clone)]
pub(super) struct Lister {
    list: Arc<dyn JobList>,
    right: Action,
    kinds: &'static [JobKind],
}

impl Jobs {
    /// Adds jobs of some kinds to the answers of `ListJobs`, for callers with a right. Call this
    /// before the node serves.
    pub fn show(&self, list: &Arc<impl JobList>, right: Action, kinds: &'static [JobKind]) {
        let list = list.clone();
        self.listers.lock().push(Lister { list, right, kinds });
    }

    /// Lists the jobs that have not ended, or the one with a name. Fails with PERMISSION_DENIED if
    /// the caller may see none of them, and with a kind's failure if another node may know better.
    pub(crate) async fn list(
        &self,
        gateway: &Gateway,
        context: &RequestContext,
        name: &str,
    ) -> Result<ListJobsResponse, Failure> {
        let mut listers = self.listers.lock().clone();
        if !name.is_empty() {
            let fits_name = |kind: &JobKind| name.starts_with(kind.prefix());
            listers.retain(|lister| lister.kinds.iter().any(fits_name));
        }

        // A caller with only some of the rights must not fill the audit log with denials, so only
        // one right is checked in earnest.
        let authorizer = &gateway.authorizer;
        let may_see =
            |lister: &&Lister| authorizer.allows(&context.caller, lister.right, context.method);
        let checked = listers.iter().find(may_see).or(listers.first());
        let mut need = Need::Credentials;
        if let Some(lister) = checked {
            // Whoever is denied here must not make the catalog's leader work.
            authorizer.check_quietly(&context.caller, lister.right, context.method)?;
            // This also catches up with the catalog, which the lists read.
            Records::new(&self.path)
                .learn_rights(context.deadline)
                .await?;
            need = Need::LocalRightToLook(lister.right);
        }
        authorizer
            .check_method(&context.caller, context.method, need)
            .await?;

        let outcomes = join_all(listers.iter().map(async |lister| {
            if !may_see(&lister) {
                return Err(denial(lister.right));
            }
            lister.list.list(context.deadline).await
        }));
        combine(outcomes.await, name)
    }
}

fn denial(right: Action) -> Failure {
    let text = format!("some jobs need the permission `{}`", right.name());
    Failure::new(Reason::PermissionDenied, text)
}

fn combine(
    outcomes: Vec<Result<Vec<Job>, Failure>>,
    name: &str,
) -> Result<ListJobsResponse, Failure> {
    let mut jobs = Vec::new();
    let mut failures = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(listed) => jobs.extend(listed),
            Err(failure) if failures.contains(&failure) => {}
            Err(failure) => failures.push(failure),
        }
    }

    // A cluster that is being restored runs no other jobs, and refuses to list them.
    if jobs.iter().any(|job| job.kind() == JobKind::Restore) {
        failures.retain(|failure| failure.reason != Reason::NotReady);
    }
    let is_for_one = !name.is_empty();
    let is_decisive = |failure: &&Failure| is_for_one || failure.suggests_failover();
    if let Some(failure) = failures.iter().find(is_decisive) {
        return Err(failure.clone());
    }

    jobs.retain(|job| {
        if is_for_one {
            job.name == name
        } else {
            !job.has_ended()
        }
    });
    jobs.sort_by_key(|job| job.kind);
    let failures = failures.into_iter().map(Into::into).collect();
    Ok(ListJobsResponse { jobs, failures })
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::JobState;

    use super::*;

    fn job(kind: JobKind) -> Result<Vec<Job>, Failure> {
        let kind = kind.into();
        Ok(vec![Job {
            kind,
            ..Job::default()
        }])
    }

    #[test]
    fn a_kind_that_cannot_be_listed_is_reported_once_beside_the_others() {
        let denied = || Err(denial(Action::Backup));
        let response = combine(
            vec![
                job(JobKind::Timers),
                denied(),
                job(JobKind::Moves),
                denied(),
            ],
            "",
        )
        .unwrap();

        let kinds: Vec<_> = response.jobs.iter().map(Job::kind).collect();
        assert_eq!(kinds, [JobKind::Moves, JobKind::Timers]);
        assert_eq!(response.failures, [denial(Action::Backup).into()]);
    }

    #[test]
    fn a_refusal_sends_the_client_to_another_node_unless_a_restore_explains_it() {
        let refused = || Err(Failure::new(Reason::NotReady, "not now"));
        let failure = combine(vec![job(JobKind::Moves), refused()], "").unwrap_err();
        assert_eq!(failure.reason, Reason::NotReady);

        let denied = Err(denial(Action::Cluster));
        let response = combine(vec![job(JobKind::Restore), refused(), denied], "").unwrap();
        assert_eq!(response.failures, [denial(Action::Cluster).into()]);
    }

    #[test]
    fn an_ended_job_is_only_returned_by_its_name() {
        let cancelled = Job::new("timers-a", JobKind::Timers, JobState::Cancelled);
        let running = Job::new("timers-b", JobKind::Timers, JobState::Running);
        let listed = |name| {
            combine(vec![Ok(vec![cancelled.clone(), running.clone()])], name)
                .unwrap()
                .jobs
        };

        assert_eq!(listed(""), std::slice::from_ref(&running));
        assert_eq!(listed("timers-a"), std::slice::from_ref(&cancelled));
        assert_eq!(listed("timers-c"), []);
    }

    #[test]
    fn a_job_whose_kind_cannot_be_listed_is_not_called_absent() {
        let failure = combine(vec![Err(Failure::internal("broken"))], "timers-a").unwrap_err();
        assert_eq!(failure.reason, Reason::Internal);
    }
}
