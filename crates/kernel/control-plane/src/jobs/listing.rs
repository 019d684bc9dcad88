//! Answers `ListJobs` with the jobs of the kinds that the caller may see.

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_gateway::{Gateway, Need, RequestContext};
use cirrus_proto::v1::{Job, JobKind, ListJobsResponse};
use cirrus_proto::{Failure, Reason};
use futures::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::Jobs;

/// Describes some jobs for operators.
pub trait JobList: Send + Sync + 'static {
    /// The right that is needed to see them.
    fn right(&self) -> Action;

    /// Returns those that have not ended.
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>>;
}

pub(super) type Lister = Arc<dyn JobList>;

impl Jobs {
    /// Adds jobs to the answers of `ListJobs`. Call this before the node serves.
    pub fn show(&self, list: &Arc<impl JobList>) {
        self.listers.lock().push(list.clone());
    }

    /// Lists the jobs. Fails with PERMISSION_DENIED if the caller may see no kind at all, and
    /// with a kind's failure if another node may know better.
    pub(crate) async fn list(
        &self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<ListJobsResponse, Failure> {
        let authorizer = &gateway.authorizer;
        let may_see =
            |list: &Lister| authorizer.allows(&context.caller, list.right(), context.method);
        let lists = self.listers.lock().clone();

        // One check fetches the latest rights. A caller with only some of the rights
        // must not fill the audit log with denials.
        let first_allowed = lists.iter().find(|list| may_see(list));
        let right = first_allowed.map_or(Action::Cluster, |list| list.right());
        authorizer
            .check_method(&context.caller, context.method, Need::RightToLook(right))
            .await?;

        let outcomes = join_all(lists.iter().map(async |list| {
            if !may_see(list) {
                return Err(denial(list.right()));
            }
            list.list(context.deadline).await
        }));
        combine(outcomes.await)
    }
}

fn denial(right: Action) -> Failure {
    let text = format!("some jobs need the permission `{}`", right.name());
    Failure::new(Reason::PermissionDenied, text)
}

fn combine(outcomes: Vec<Result<Vec<Job>, Failure>>) -> Result<ListJobsResponse, Failure> {
    let mut jobs = Vec::new();
    let mut failures = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(listed) => jobs.extend(listed),
            Err(failure) if failures.contains(&failure) => {}
            Err(failure) => failures.push(failure),
        }
    }
    jobs.sort_by_key(|job| job.kind);

    // A cluster that is being restored runs no other jobs, and refuses to list them.
    if jobs.iter().any(|job| job.kind() == JobKind::Restore) {
        failures.retain(|failure| failure.reason != Reason::NotReady);
    }
    if let Some(failure) = failures.iter().find(|failure| failure.suggests_failover()) {
        return Err(failure.clone());
    }
    let failures = failures.into_iter().map(Into::into).collect();
    Ok(ListJobsResponse { jobs, failures })
}

#[cfg(test)]
mod tests {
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
        let response = combine(vec![
            job(JobKind::Timers),
            denied(),
            job(JobKind::Moves),
            denied(),
        ])
        .unwrap();

        let kinds: Vec<_> = response.jobs.iter().map(Job::kind).collect();
        assert_eq!(kinds, [JobKind::Moves, JobKind::Timers]);
        assert_eq!(response.failures, [denial(Action::Backup).into()]);
    }

    #[test]
    fn a_refusal_sends_the_client_to_another_node_unless_a_restore_explains_it() {
        let refused = || Err(Failure::new(Reason::NotReady, "not now"));
        let failure = combine(vec![job(JobKind::Moves), refused()]).unwrap_err();
        assert_eq!(failure.reason, Reason::NotReady);

        let denied = Err(denial(Action::Cluster));
        let response = combine(vec![job(JobKind::Restore), refused(), denied]).unwrap();
        assert_eq!(response.failures, [denial(Action::Cluster).into()]);
    }
}
