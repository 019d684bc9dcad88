//! Lets a deploy replace the versions of a schema that no database has run.
//!
//! The catalog cannot see databases, so this node counts them before the release, and again once
//! every shard requires it. A database that runs a replaced version in between keeps its rows, but
//! takes no writes until an undo or a restore, and the reply warns of it. The last count misses a
//! transaction across shards that commits later. Closing this race would take a step before the
//! release, in which live code meets the old tables, and which a node that dies would leave behind.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::v1::{
    DefinitionKind, ReleaseCheck, ReleaseOutcome, ReleaseReport, SqlPutSchemaRequest,
};
use cirrus_sql_service::Schemas;
use tokio::time::Instant;

use crate::{Findings, Preview, ReleaseRequest, Releases};

/// Like [`Releases::preview`]. If the catalog would refuse a schema, notes in the request which
/// unused versions its schemas replace, so that the catalog's leader arrives at the same plan.
///
/// # Errors
/// Those of [`Releases::preview`], and of asking the catalog's leader.
pub(crate) async fn preview(
    releases: &Releases,
    request: &mut ReleaseRequest,
    deadline: Instant,
) -> Result<Preview, Failure> {
    // No client may decide that a version is unused.
    for schema in schemas_of(request) {
        schema.unused_versions.clear();
    }
    let mut preview = releases.preview(request, deadline).await?;
    if !refuses_a_schema(&preview, schemas_of(request)) {
        return Ok(preview);
    }

    // A preview ends at the first refused schema, but the later ones may need a correction, too.
    let mut has_correction = false;
    let mut refusals = Vec::new();
    for schema in schemas_of(request) {
        match releases
            .schemas
            .find_unused_versions(schema, deadline)
            .await
        {
            Ok(()) => has_correction |= !schema.unused_versions.is_empty(),
            Err(failure) if failure.is_rejection() => refusals.push((subject_of(schema), failure)),
            Err(failure) => return Err(failure),
        }
    }
    if has_correction {
        preview = releases.preview(request, deadline).await?;
    }

    // These refusals repeat the preview's, and add what to do.
    for (subject, failure) in refusals {
        let findings = &mut preview.findings;
        let problems = &mut findings.report.problems;
        problems.retain(|problem| problem.subject != subject);
        findings.refuse_for(ReleaseCheck::Definitions, subject, &failure);
    }
    Ok(preview)
}

/// Refuses a deploy if a database has run a replaced version during the checks, which may have
/// taken a minute.
///
/// # Errors
/// Those of [`Schemas::objection_to_replacing`].
pub(crate) async fn count_again(
    schemas: &Schemas,
    request: &ReleaseRequest,
    findings: &mut Findings,
    deadline: Instant,
) -> Result<(), Failure> {
    let Some(project) = request.project() else {
        return Ok(());
    };
    for schema in &project.schemas {
        let Some(&first) = schema.unused_versions.first() else {
            continue;
        };
        let objection = schemas
            .objection_to_replacing(&schema.dbname, first, deadline)
            .await?;
        if let Some(objection) = objection {
            findings.refuse(ReleaseCheck::Definitions, subject_of(schema), objection);
        }
    }
    Ok(())
}

/// If a deploy has replaced versions, warns of the databases that have run one after all.
pub(crate) async fn warn_of_stranded(
    schemas: &Schemas,
    report: &mut ReleaseReport,
    deadline: Instant,
) {
    let is_applied = report.outcome() == ReleaseOutcome::Applied;
    let Some(plan) = report.plan.as_ref().filter(|_| is_applied) else {
        return;
    };

    // The plan tells, and not the request, since an earlier attempt may have made the release.
    for change in &plan.changes {
        let has_replaced = change.kind() == DefinitionKind::Schema && !change.detail.is_empty();
        if has_replaced {
            let warning = schemas.stranded_warning(&change.name, deadline).await;
            report.warnings.extend(warning);
        }
    }
}

fn schemas_of(request: &mut ReleaseRequest) -> &mut [SqlPutSchemaRequest] {
    match &mut request.command.change {
        Some(Change::Deploy(project)) => project.schemas.as_mut_slice(),
        _ => &mut [],
    }
}

/// Whether the catalog would refuse the release because of one of these schemas.
fn refuses_a_schema(preview: &Preview, schemas: &[SqlPutSchemaRequest]) -> bool {
    let subjects: Vec<String> = schemas.iter().map(subject_of).collect();
    let mut problems = preview.findings.report.problems.iter();
    preview.plan.is_none() && problems.any(|problem| subjects.contains(&problem.subject))
}

/// Returns the subject of a schema's problems.
fn subject_of(schema: &SqlPutSchemaRequest) -> String {
    format!("{} {}", DefinitionKind::Schema.name(), schema.dbname)
}
