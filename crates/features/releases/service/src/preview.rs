//! Applies a release to a snapshot of the catalog, and runs the checks that need nothing else.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_catalog::libraries::{self, REMOVED_SOURCE};
use cirrus_catalog::releases::Budget;
use cirrus_catalog::{Committed, Reads, SchemaEngine, access, releases, schedules, schemas};
use cirrus_kv::{Savepoint, ShardHead, Transaction, View};
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::change_release::Change as ReleaseKind;
use cirrus_proto::internal::v1::{RollBackRelease, StoredSchema, Table, TestJob, TestRights};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{
    DefinitionKind, LibraryRoles, LuaModule, Project, ReleaseAction, ReleaseCheck, ReleasePlan,
    ReleaseProblem, Schedule, SourceFile, SqlRolloutState,
};

use crate::findings::Findings;
use crate::service::ReleaseRequest;
use crate::transition::Transition;
use crate::{constant_sql, migrations, references};

/// The processor time for the checks of one plan.
const CHECKS_TIME_MAX: Duration = Duration::from_secs(20);

/// What a release would do, and what the further checks need to know.
#[derive(Default)]
pub struct Preview {
    /// `None` if the catalog would refuse the release.
    pub plan: Option<ReleasePlan>,
    /// What the checks have found so far.
    pub findings: Findings,
    /// The schedules that it adds or changes.
    pub schedules: Vec<Schedule>,
    /// What it does to roles, as single requests would.
    pub access_changes: Vec<Change>,
    /// That of the catalog on which it was checked.
    pub(crate) release_count: u64,
    /// The tests that must pass, with all that they run on.
    pub tests: Option<TestJob>,
    /// The versions that it stores.
    pub(crate) schemas: Vec<StoredSchema>,
    /// The names of the libraries that get a new version, and the paths of their modules.
    pub(crate) stored_files: BTreeSet<String>,
    /// As "library.function".
    pub(crate) removed_functions: BTreeSet<String>,
}

/// Makes the preview of one request. This runs users' code, and blocks.
pub(crate) struct Previewer<'a> {
    pub(crate) request: &'a ReleaseRequest,
    pub(crate) catalog: &'a dyn View,
    pub(crate) now_ms: u64,
    pub(crate) limits: Limits,
    pub(crate) sql_limits: SqlLimits,
    pub(crate) schema_engine: &'a dyn SchemaEngine,
    pub(crate) cancelled: &'a AtomicBool,
}

impl Previewer<'_> {
    /// Fails only if the checks could not run.
    pub(crate) fn run(&self) -> Result<Preview, Failure> {
        let mut preview = Preview {
            findings: Findings::skipping(&self.request.skipped_checks),
            release_count: releases::count(&Committed(self.catalog))?,
            ..Preview::default()
        };
        let mut after = self.begin(&self.limits)?;
        let start = after.savepoint();
        let budget = Budget::begin(Budget::CHANGES);
        let plan = match releases::apply(
            &self.request.command,
            &mut after,
            self.schema_engine,
            EXTENSIONS,
            budget,
        ) {
            Ok(plan) => plan,
            Err(failure) => {
                refuse_definition(failure, &mut preview.findings)?;
                return Ok(preview);
            }
        };

        if let Some(problem) = self.objection_to(&plan) {
            preview
                .findings
                .refuse(ReleaseCheck::Definitions, "the release", problem);
            return Ok(preview);
        }

        if let Some(settings) = &self.request.command.shadow
            && let Err(failure) = releases::shadows::check_accepted(settings, &plan, &after)
        {
            refuse_definition(failure, &mut preview.findings)?;
            return Ok(preview);
        }

        let before = Committed(self.catalog);
        let transition = self.transition(&before, &after, &plan);
        preview.removed_functions = check_catalog(&transition, &mut preview.findings)?;
        preview.access_changes = access_changes(&transition)?;
        for change in plan.altered(DefinitionKind::Schedule) {
            preview
                .schedules
                .extend(schedules::find(&after, &change.name)?);
        }

        match &self.request.command.change {
            Some(ReleaseKind::Deploy(project)) => {
                check_deploy(project, &transition, &mut preview)?;
                if plan.canary_percent != 0 {
                    self.check_canary(&plan, &after, start, &mut preview.findings)?;
                } else if !plan.changes_nothing() {
                    let problems = self.rollback_problems(&plan, &after, start)?;
                    preview.findings.report.rollback_problems = problems;
                }
            }
            Some(ReleaseKind::RollBack(_)) => {
                migrations::check_rollback(&transition, &mut preview.findings)?;
            }
            Some(ReleaseKind::Promote(_)) | None => {}
        }
        preview.plan = Some(plan);
        Ok(preview)
    }

    /// Returns why a plan is not what the request has asked for.
    fn objection_to(&self, plan: &ReleasePlan) -> Option<String> {
        let current = plan.release_before;
        if let Some(expected) = self.request.from_release
            && expected != current
        {
            return Some(format!(
                "the current release of {} is {current}, not {expected}; another deploy or \
                 rollback may have run, so check `cirrus releases` before you retry",
                plan.project
            ));
        }

        let has_live_calls = plan
            .shadowed_libraries()
            .any(|change| change.version_before != 0);
        if self.request.is_shadow() && !plan.changes_nothing() && !has_live_calls {
            return Some(
                "the release changes no active library, so a shadow would have no calls to \
                 compare; deploy without a shadow"
                    .to_owned(),
            );
        }
        None
    }

    fn begin(&self, limits: &Limits) -> Result<Transaction<'_>, Failure> {
        let mut head = ShardHead::load(self.catalog)?;
        head.clock_ms = head.clock_ms.max(self.now_ms);
        Ok(Transaction::new(self.catalog, head, limits))
    }

    fn transition<'t>(
        &'t self,
        before: &'t dyn Reads,
        after: &'t dyn Reads,
        plan: &'t ReleasePlan,
    ) -> Transition<'t> {
        Transition {
            before,
            after,
            plan,
            limits: &self.limits,
            budget: Budget::begin(CHECKS_TIME_MAX),
            sql_limits: &self.sql_limits,
            cancelled: self.cancelled,
        }
    }

    /// The earlier release goes on running beside a canary, as it would after a rollback. So what
    /// would stop that rollback stops the canary, unless the request skips that check.
    fn check_canary(
        &self,
        plan: &ReleasePlan,
        deployed: &Transaction<'_>,
        start: Savepoint,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        for problem in self.rollback_problems(plan, deployed, start)? {
            // A role may name a function that only the canary has, which harms nobody.
            if problem.check() != ReleaseCheck::References && findings.wants(problem.check()) {
                // The check of SQL may have found it already, without saying in which release.
                findings.report.problems.retain(|found| *found != problem);
                let message = format!(
                    "the users outside the canary keep the earlier release, but {}",
                    problem.message
                );
                findings.refuse(problem.check(), &problem.subject, message);
            } else {
                findings.report.rollback_problems.push(problem);
            }
        }
        Ok(())
    }

    /// Returns why a rollback would be refused right after the deploy that `deployed` has made
    /// since `start`.
    fn rollback_problems(
        &self,
        plan: &ReleasePlan,
        deployed: &Transaction<'_>,
        start: Savepoint,
    ) -> Result<Vec<ReleaseProblem>, Failure> {
        // A real rollback has a write set of its own.
        let limits = Limits {
            write_set_bytes: self.limits.write_set_bytes + deployed.write_set_bytes(),
            ..self.limits
        };
        let mut undone = self.begin(&limits)?;
        for (key, value) in deployed.written_after(start, Table::Catalog) {
            match value {
                Some(value) => undone.write(Table::Catalog, key.clone(), value.clone())?,
                None => undone.remove(Table::Catalog, key.clone())?,
            }
        }

        let request = RollBackRelease {
            project: plan.project.clone(),
            from_release: plan.release_after,
        };
        // A project whose SQL cannot be checked must skip that in a rollback, too.
        let mut skipped = self.request.skipped_checks.clone();
        skipped.retain(|check| *check == ReleaseCheck::Sql);
        let mut findings = Findings::skipping(&skipped);
        match releases::roll_back(&request, "", &mut undone, Budget::begin(Budget::CHANGES)) {
            Ok(rollback) => {
                let transition = self.transition(deployed, &undone, &rollback);
                check_catalog(&transition, &mut findings)?;
                migrations::check_rollback(&transition, &mut findings)?;
            }
            Err(failure) => refuse_definition(failure, &mut findings)?,
        }
        Ok(findings.report.problems)
    }
}

/// Makes the catalog's refusal a problem of the release. Passes on a fault of the node.
fn refuse_definition(failure: Failure, findings: &mut Findings) -> Result<(), Failure> {
    if failure.is_node_fault() {
        return Err(failure);
    }
    let subject = failure
        .metadata
        .get("definition")
        .map_or("the release", String::as_str);
    findings.refuse_for(ReleaseCheck::Definitions, subject, &failure);
    Ok(())
}

/// Runs the checks that all kinds of requests share. Returns the functions that go.
fn check_catalog(
    transition: &Transition<'_>,
    findings: &mut Findings,
) -> Result<BTreeSet<String>, Failure> {
    let removed = references::removed_functions(transition)?;
    if !removed.is_empty() {
        let names = Vec::from_iter(removed.iter().map(String::as_str));
        findings.warn(format!(
            "this removes {}, which clients may still call",
            names.join(", ")
        ));
    }

    for change in transition.plan.altered(DefinitionKind::Library) {
        let version = change.version_after;
        if version != 0 && change.version_before != 0 {
            for warning in libraries::pinned_dependants(transition.after, &change.name, version)? {
                findings.warn(warning);
            }
        }
    }

    if findings.wants(ReleaseCheck::Ownership) {
        check_ownership(transition.plan, findings);
    }
    if findings.wants(ReleaseCheck::Sql) {
        constant_sql::check(transition, findings)?;
    }
    if findings.wants(ReleaseCheck::References) {
        references::check(transition, &removed, findings)?;
    }
    Ok(removed)
}

fn access_changes(transition: &Transition<'_>) -> Result<Vec<Change>, Failure> {
    let after = access(transition.after)?;
    let mut changes = Vec::new();
    for change in transition.plan.altered(DefinitionKind::Role) {
        changes.push(match after.roles.get(&change.name) {
            Some(role) => Change::SetRole(role.clone()),
            None => Change::DeleteRole(change.name.clone()),
        });
    }
    for change in transition.plan.altered(DefinitionKind::LibraryRoles) {
        changes.push(Change::SetLibrary(LibraryRoles {
            library: change.name.clone(),
            ..after
                .libraries
                .get(&change.name)
                .cloned()
                .unwrap_or_default()
        }));
    }
    Ok(changes)
}

fn check_ownership(plan: &ReleasePlan, findings: &mut Findings) {
    for change in plan
        .changes
        .iter()
        .filter(|change| !change.taken_from.is_empty())
    {
        let subject = format!("{} {}", change.kind().name(), change.name);
        let message = format!("it belongs to the project {}", change.taken_from);
        findings.refuse(ReleaseCheck::Ownership, subject, message);
    }
}

/// Runs and prepares the checks that only a deploy has.
fn check_deploy(
    project: &Project,
    transition: &Transition<'_>,
    preview: &mut Preview,
) -> Result<(), Failure> {
    for change in transition.plan.altered(DefinitionKind::Schema) {
        preview
            .schemas
            .extend(schemas::current(transition.after, &change.name)?);
    }
    for change in transition.plan.altered(DefinitionKind::Library) {
        if change.action() != ReleaseAction::Removed {
            let stored = libraries::version(transition.after, &change.name, change.version_after)?;
            preview.stored_files.insert(stored.header.name);
            preview.stored_files.extend(stored.header.modules);
        }
    }
    if preview.findings.wants(ReleaseCheck::Rollouts) {
        check_rollouts(transition, &mut preview.findings)?;
    }
    if preview.findings.wants(ReleaseCheck::Tests) && !project.tests.is_empty() {
        preview.tests = Some(test_job(project, transition)?);
    }
    Ok(())
}

/// Until a rollout is done, databases stay at an older version, even if the release stores a new
/// one.
fn check_rollouts(transition: &Transition<'_>, findings: &mut Findings) -> Result<(), Failure> {
    let plan = transition.plan;
    if plan.altered(DefinitionKind::Library).next().is_none() {
        return Ok(());
    }

    for schema in schemas::all(transition.after)? {
        let dbname = &schema.dbname;
        let is_listed = plan
            .of_kind(DefinitionKind::Schema)
            .any(|change| change.name == *dbname);
        let is_unfinished = schema
            .rollout
            .is_some_and(|rollout| rollout.state() != SqlRolloutState::Done);
        if is_listed && is_unfinished {
            let message = format!(
                "the schema's rollout is not done, so databases may lack what the libraries need: \
                 see `cirrus sql schema status {dbname}`"
            );
            findings.refuse(ReleaseCheck::Rollouts, format!("schema {dbname}"), message);
        }
    }
    Ok(())
}

/// Returns the project's tests, with the libraries, schemas and roles from after the release.
fn test_job(project: &Project, transition: &Transition<'_>) -> Result<TestJob, Failure> {
    let mut job = TestJob {
        modules: project.modules.clone(),
        tests: project.tests.clone(),
        ..TestJob::default()
    };
    for file in &project.libraries {
        let is_library = transition
            .plan
            .of_kind(DefinitionKind::Library)
            .any(|change| change.name == file.name && change.action() != ReleaseAction::Removed);
        if is_library {
            job.libraries.push(file.clone());
        } else {
            job.modules.push(LuaModule {
                path: file.name.clone(),
                source: file.source.clone(),
            });
        }
    }
    for change in transition.plan.of_kind(DefinitionKind::Library) {
        if change.action() == ReleaseAction::Removed {
            job.libraries.push(SourceFile {
                name: change.name.clone(),
                source: REMOVED_SOURCE.into(),
            });
        }
    }
    for listed in schemas::all(transition.after)? {
        job.schemas
            .push(schemas::required(transition.after, &listed.dbname)?.into());
    }

    // A project gets the same verdict in every cluster. Loose libraries have no roles of their own.
    let policy = Policy::new(access(transition.after)?)?;
    if project.name != DEFAULT_PROJECT || policy.is_enforced() {
        let stored = policy.stored();
        job.rights = Some(TestRights {
            roles: stored.roles.values().cloned().collect(),
            library_roles: stored.libraries.values().cloned().collect(),
        });
    }
    Ok(job)
}
