//! Takes a deploy, a promotion or a rollback through its steps.

use std::collections::BTreeSet;
use std::sync::Arc;

use cirrus_catalog::{CATALOG_SHARD, Committed, releases};
use cirrus_control_plane::Definitions;
use cirrus_evaluator::KillOnDrop;
use cirrus_gateway::{Gateway, Records};
use cirrus_limiter::Limiter;
use cirrus_platform::tasks::Tasks;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    ChangeRelease, Command, PromoteRelease, ReleaseVerdict, RollBackRelease,
};
use cirrus_proto::v1::{
    DeployRequest, LintLibraryRequest, ListReleasesResponse, Project, PromoteRequest, ReleaseCheck,
    ReleaseOutcome, ReleaseReport, RollbackRequest, Shadow, StopShadowRequest,
};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::Suspect;
use cirrus_replication::OwnedSnapshot;
use cirrus_routing::RequestPath;
use cirrus_security_admin::{AccessControl, Security};
use cirrus_shadows::Shadows;
use cirrus_sql_service::{Rollouts, Schemas, SqlService};
use cirrus_timers::Timers;
use tokio::time::Instant;

use crate::canary_rollback::CanaryRollback;
use crate::findings::Findings;
use crate::preview::{Preview, Previewer};
use crate::{live_data, operations};

/// The checks of each keep a processor busy.
const RELEASES_MAX: usize = 4;

/// A deploy, a promotion or a rollback.
#[derive(Clone)]
pub struct ReleaseRequest {
    /// Still with its tests, and without a verdict.
    pub(crate) command: ChangeRelease,
    pub(crate) skipped_checks: Vec<ReleaseCheck>,
    /// Whether it ends with its checks.
    pub dry_run: bool,
    /// The release that a deploy expects to replace. That of a rollback is in its command.
    pub(crate) from_release: Option<u64>,
}

impl ReleaseRequest {
    /// Fails with INVALID_FIELD for a check that cannot be skipped.
    pub fn deploy(request: DeployRequest) -> Result<Self, Failure> {
        // A shadow compares the whole release.
        let canary_percent = match request.shadow {
            Some(_) => 0,
            None => request.canary_percent,
        };
        Ok(ReleaseRequest {
            command: ChangeRelease {
                canary_percent,
                change: request.project.map(Change::Deploy),
                author: request.author,
                verdict: None,
                request_id: request.request_id,
                shadow: request.shadow,
            },
            skipped_checks: parse_checks(&request.skip_checks)?,
            dry_run: request.dry_run,
            from_release: request.from_release,
        })
    }

    /// Fails like [`Self::deploy`].
    pub fn promote(request: PromoteRequest) -> Result<Self, Failure> {
        let change = Change::Promote(PromoteRelease {
            project: request.project,
            from_release: request.from_release,
        });
        Ok(ReleaseRequest {
            command: ChangeRelease {
                change: Some(change),
                author: request.author,
                verdict: None,
                request_id: request.request_id,
                shadow: None,
                canary_percent: request.canary_percent,
            },
            skipped_checks: parse_checks(&request.skip_checks)?,
            dry_run: request.dry_run,
            from_release: None,
        })
    }

    /// Fails like [`Self::deploy`].
    pub fn rollback(request: RollbackRequest) -> Result<Self, Failure> {
        let change = Change::RollBack(RollBackRelease {
            project: request.project,
            from_release: request.from_release,
        });
        Ok(ReleaseRequest {
            command: ChangeRelease {
                change: Some(change),
                author: request.author,
                verdict: None,
                request_id: request.request_id,
                shadow: None,
                canary_percent: 0,
            },
            skipped_checks: parse_checks(&request.skip_checks)?,
            dry_run: request.dry_run,
            from_release: None,
        })
    }

    /// Whether it starts a shadow instead of a release.
    pub fn is_shadow(&self) -> bool {
        self.command.shadow.is_some()
    }

    /// Returns what a deploy brings; `None` for a promotion or a rollback.
    pub fn project(&self) -> Option<&Project> {
        match &self.command.change {
            Some(Change::Deploy(project)) => Some(project),
            _ => None,
        }
    }
}

fn parse_checks(numbers: &[i32]) -> Result<Vec<ReleaseCheck>, Failure> {
    let parse = |&number| match ReleaseCheck::try_from(number) {
        Ok(ReleaseCheck::Unspecified | ReleaseCheck::Definitions) | Err(_) => {
            let problem =
                format!("{number} is not a check that can be skipped; remove it from the list");
            Err(Failure::invalid_field("skip_checks", problem))
        }
        Ok(check) => Ok(check),
    };
    numbers.iter().map(parse).collect()
}

/// Serves the requests about projects. `operations` checks the clients' rights.
pub struct Releases {
    /// Tries releases on live calls.
    pub shadows: Arc<Shadows>,
    pub(crate) path: RequestPath,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) running_releases: Limiter,
    pub(crate) running_tests: Limiter,
    rollouts: Arc<Rollouts>,
    timers: Arc<Timers>,
    records: Arc<Records>,
    access: Arc<AccessControl>,
}

impl Releases {
    /// Creates the service. `shadows` must be attached to the path's evaluators.
    pub fn new(
        path: &RequestPath,
        definitions: &Arc<Definitions>,
        shadows: Arc<Shadows>,
        sql: &SqlService,
        timers: &Arc<Timers>,
        security: &Security,
    ) -> Arc<Self> {
        Arc::new(Releases {
            shadows,
            path: path.clone(),
            definitions: definitions.clone(),
            schemas: sql.schemas.clone(),
            running_releases: Limiter::with_metric("deploys and rollbacks", RELEASES_MAX),
            running_tests: Limiter::with_metric("test runs", 1),
            rollouts: sql.rollouts.clone(),
            timers: timers.clone(),
            records: security.records().clone(),
            access: security.access().clone(),
        })
    }

    /// Starts the tasks that run shadows, and that roll back failing canaries.
    pub fn start(&self, tasks: &Tasks) {
        self.shadows.start(tasks, self.path.cluster.now_ms());
        tasks.start(CanaryRollback {
            path: self.path.clone(),
        });
    }

    /// Registers the methods about projects, and the one that tests a library.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        operations::register(gateway, self);
    }

    /// Returns the projects, and the releases of the one with this name.
    ///
    /// # Errors
    /// NO_LEADER, NOT_READY or DEADLINE_EXCEEDED if this node cannot catch up with the catalog.
    pub async fn list(
        &self,
        project: String,
        deadline: Instant,
    ) -> Result<ListReleasesResponse, Failure> {
        let catalog = self.snapshot(deadline).await?;
        threads::spawn_blocking(move || releases::list(&Committed(&catalog), &project)).await?
    }

    /// Returns a project's latest shadow. Fails like [`Self::list`].
    pub async fn shadow(
        &self,
        project: String,
        deadline: Instant,
    ) -> Result<Option<Shadow>, Failure> {
        let catalog = self.snapshot(deadline).await?;
        let find = move || releases::shadows::find(&Committed(&catalog), &project);
        let stored = threads::spawn_blocking(find).await??;
        Ok(stored.map(|shadow| Shadow {
            running: shadow.runs_at(self.path.cluster.now_ms()),
            ..shadow
        }))
    }

    /// Ends a shadow. The nodes notice that a moment later.
    ///
    /// # Errors
    /// INVALID_FIELD, and those of `Router::command`.
    pub async fn stop_shadow(
        &self,
        request: StopShadowRequest,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if request.shadow_id == 0 {
            return Err(Failure::invalid_field(
                "shadow_id",
                "must be set to the id of the shadow that should stop",
            ));
        }
        self.path
            .router
            .change_catalog(Kind::StopShadow(request), deadline)
            .await?;
        Ok(())
    }

    /// Returns the catalog, with all changes that have been committed.
    async fn snapshot(&self, deadline: Instant) -> Result<OwnedSnapshot, Failure> {
        self.records.learn_rights(deadline).await?;
        let replica = self.path.evaluators.catalog().replica(CATALOG_SHARD)?;
        Ok(OwnedSnapshot::of(replica.state()))
    }

    /// Finds out what a request would change, and runs the checks that only need the catalog.
    ///
    /// # Errors
    /// INVALID_FIELD, QUARANTINED, and those of
    /// [`Self::list`].
    pub async fn preview(
        &self,
        request: &ReleaseRequest,
        deadline: Instant,
    ) -> Result<Preview, Failure> {
        let limits = self.path.cluster.limits();
        let command = Command::own(Kind::ChangeRelease(Box::new(request.command.clone())));
        cirrus_kv::validate(&command, &limits)?;

        let catalog = self.snapshot(deadline).await?;
        let request = request.clone();
        let now_ms = self.path.cluster.now_ms();
        let sql_limits = *self.path.cluster.sql_limits();
        let schema_engine = self.path.evaluators.catalog().schema_engine().clone();
        let quarantine = self.path.evaluators.quarantine().clone();
        let cancellation = KillOnDrop::default();
        let cancelled = cancellation.flag();

        let task = threads::spawn_blocking(move || {
            let previewer = Previewer {
                request: &request,
                catalog: &catalog,
                now_ms,
                limits,
                sql_limits,
                schema_engine: &*schema_engine,
                cancelled: &cancelled,
            };
            let code = request.command.code();
            quarantine.run(&Suspect::definition(&code), || previewer.run())?
        });
        match tokio::time::timeout_at(deadline, task).await {
            Ok(ended) => ended?,
            Err(_) => Err(Failure::new(
                Reason::DeadlineExceeded,
                "the request timed out before the release was checked; retry with a longer timeout",
            )),
        }
    }

    /// Runs the checks that read users' data.
    ///
    /// # Errors
    /// Those of `Router::query`.
    pub async fn check_data(
        &self,
        preview: &mut Preview,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let findings = &mut preview.findings;
        if findings.wants(ReleaseCheck::References) {
            let removed = &preview.removed_functions;
            live_data::check_timers(&self.timers, removed, findings, deadline).await?;
        }
        if !findings.wants(ReleaseCheck::Migrations) {
            return Ok(());
        }

        // The schemas and the commit share the time that is left.
        for (done_count, schema) in preview.schemas.iter().enumerate() {
            let left_count = (preview.schemas.len() - done_count + 1) as u32;
            let now = Instant::now();
            let until = now + deadline.saturating_duration_since(now) / left_count;
            live_data::check_migrations(&self.rollouts, schema, findings, until, deadline).await?;
        }
        Ok(())
    }

    /// Adds lint's warnings about the libraries that get a new version, and about their modules.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED.
    pub async fn lint(
        &self,
        project: &Project,
        preview: &mut Preview,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut files = Vec::new();
        for file in &project.libraries {
            files.push((&file.name, &file.source));
        }
        for module in &project.modules {
            files.push((&module.path, &module.source));
        }

        for (path, source) in files {
            if !preview.stored_files.contains(path) {
                continue;
            }

            let request = LintLibraryRequest {
                source: source.clone(),
                is_test: false,
            };
            for warning in self
                .definitions
                .lint_library(request, deadline)
                .await?
                .warnings
            {
                let text = format!(
                    "{path}:{}: {} [{}]",
                    warning.line, warning.message, warning.code
                );
                preview.findings.warn(text);
            }
        }
        Ok(())
    }

    /// Applies the release if all checks have passed, unless the request is a dry run. Returns once
    /// every shard requires it. If the request asks for a shadow, starts that instead.
    ///
    /// # Errors
    /// CHANGE_REFUSED if another change came first, and those of `Router::change_and_propagate`.
    pub async fn conclude(
        &self,
        request: ReleaseRequest,
        preview: Preview,
        deadline: Instant,
    ) -> Result<ReleaseReport, Failure> {
        let mut report = ReleaseReport {
            plan: preview.plan,
            ..preview.findings.report
        };
        let failed_checks: BTreeSet<i32> = report
            .problems
            .iter()
            .map(|problem| problem.check)
            .collect();
        let mut verdict = ReleaseVerdict {
            approved: report.plan.clone().filter(|_| failed_checks.is_empty()),
            epoch: preview.release_count,
            failed_checks: Vec::from_iter(failed_checks),
            rollback_problems: report.rollback_problems.clone(),
            shadow_id: 0,
        };

        if !request.dry_run {
            let committed = self
                .commit(request.command, verdict.clone(), deadline)
                .await?;
            if committed.approved != verdict.approved {
                report = report_of_earlier_attempt(&committed);
            }
            verdict = committed;
        }

        report.shadow_id = verdict.shadow_id;
        report.set_outcome(match verdict.approved {
            None => ReleaseOutcome::Refused,
            Some(plan) if plan.changes_nothing() => ReleaseOutcome::Unchanged,
            Some(_) if request.dry_run => ReleaseOutcome::Planned,
            Some(_) if verdict.shadow_id != 0 => ReleaseOutcome::Shadowing,
            Some(_) => ReleaseOutcome::Applied,
        });
        Ok(report)
    }

    /// Sends the checks' verdict to the catalog, and returns the one that counts for the request.
    async fn commit(
        &self,
        mut command: ChangeRelease,
        verdict: ReleaseVerdict,
        deadline: Instant,
    ) -> Result<ReleaseVerdict, Failure> {
        command.verdict = Some(verdict);
        if let Some(Change::Deploy(project)) = &mut command.change {
            project.tests.clear();
        }

        let executed = self
            .path
            .router
            .change_catalog(command.into(), deadline)
            .await?;
        let verdict = ReleaseVerdict::try_from(executed.reply.kind)?;
        let is_shadow = verdict.shadow_id != 0;
        let Some(plan) = verdict.approved.as_ref().filter(|_| !is_shadow) else {
            return Ok(verdict);
        };

        // Even if nothing has changed, since an earlier request may have died before this step.
        let index = executed.applied_index;
        if plan
            .changes
            .iter()
            .any(|change| change.kind().is_about_rights())
        {
            self.access.put_into_force(index, deadline).await?;
        } else {
            self.path
                .router
                .propagate_committed(index, deadline)
                .await?;
        }
        Ok(verdict)
    }
}

/// Returns the report for a request that an earlier attempt has decided. What this attempt has
/// found is about another state of the cluster.
fn report_of_earlier_attempt(verdict: &ReleaseVerdict) -> ReleaseReport {
    let mut findings = Findings::default();
    findings.warn(
        "the first response to this request was lost, so the details of the release's checks are \
         unavailable",
    );
    for check in verdict.failed_checks() {
        findings.refuse(
            check,
            "the release",
            format!("the check {} has failed", check.name()),
        );
    }
    ReleaseReport {
        plan: verdict.approved.clone(),
        rollback_problems: verdict.rollback_problems.clone(),
        ..findings.report
    }
}
