//! Describes the commands that deploy a project, try it, promote it, or roll it back.
//! `cirrus-catalog` evaluates them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::change_release::Change;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ChangeRelease, EndCanary};
use cirrus_proto::limits::Limits;
use cirrus_proto::name::check_name;
use cirrus_proto::v1::{Project, RequestId, ShadowSettings, StopShadowRequest};

use super::definitions::{
    check_author, check_canary_percent, check_limit, check_schedule, check_schema,
};
use super::description::{Cost, Description, INTERNAL, Properties, Require, Space};
use super::internal::Internal;

/// Maximum number of entries in each list of a project.
const ENTRIES_MAX: usize = 256;
/// No entry's name is longer. Most kinds have a lower limit.
const NAME_BYTES_MAX: usize = 255;
const SHADOW_PERCENT: RangeInclusive<u64> = 1..=100;
const SHADOW_DURATION_MS: RangeInclusive<u64> = 1000..=24 * 3_600_000;

impl Description for ChangeRelease {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    /// Each attempt of a request runs the checks again, and may approve another plan. It is still
    /// the same request, and must get the first verdict.
    fn without_request_id(&self) -> Option<Kind> {
        let mut copy = ChangeRelease {
            request_id: None,
            verdict: None,
            ..self.clone()
        };
        if let Some(Change::Deploy(project)) = &mut copy.change {
            for schema in &mut project.schemas {
                schema.unused_versions.clear();
            }
        }
        Some(Kind::ChangeRelease(Box::new(copy)))
    }

    fn properties(&self) -> Properties {
        Properties::definition(Cost::Long, Space::Needed)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_author("author", &self.author)?;
        check_canary_percent(self.canary_percent)?;
        if let Some(settings) = &self.shadow {
            check_shadow(settings)?;
        }
        match &self.change {
            Some(Change::Deploy(project)) => check_project(project, limits),
            Some(Change::Promote(promotion)) => check_name("project", &promotion.project),
            Some(Change::RollBack(rollback)) => check_name("project", &rollback.project),
            None => Err(Failure::invalid_field(
                "project",
                "must be set; a deploy needs the project's name and contents",
            )),
        }
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(INTERNAL)
    }
}

impl Internal for StopShadowRequest {
    fn properties(&self) -> Properties {
        Properties::definition(Cost::Small, Space::NotNeeded)
    }

    fn check(&self) -> Result<(), Failure> {
        check_name("project", &self.project)
    }
}

impl Internal for EndCanary {
    fn properties(&self) -> Properties {
        Properties::definition(Cost::Small, Space::NotNeeded)
    }

    fn check(&self) -> Result<(), Failure> {
        check_name("library", &self.library)
    }
}

fn check_shadow(settings: &ShadowSettings) -> Result<(), Failure> {
    let check = |field, actual: u64, allowed: RangeInclusive<u64>| {
        if allowed.contains(&actual) {
            return Ok(());
        }
        let problem = format!(
            "must be {} to {}, not {actual}",
            allowed.start(),
            allowed.end()
        );
        Err(Failure::invalid_field(field, problem))
    };
    check("shadow.percent", settings.percent.into(), SHADOW_PERCENT)?;
    check(
        "shadow.duration_ms",
        settings.duration_ms,
        SHADOW_DURATION_MS,
    )?;

    let accepted = &settings.accepted_functions;
    if settings.wanted_calls == 0 && !accepted.is_empty() {
        let problem = "is 0, but must be at least 1 if accepted_functions is set";
        return Err(Failure::invalid_field("shadow.wanted_calls", problem));
    }
    check_names("shadow.accepted_functions", accepted.iter())
}

fn check_project(project: &Project, limits: &Limits) -> Result<(), Failure> {
    check_name("name", &project.name)?;
    check_names("libraries", project.libraries.iter().map(|file| &file.name))?;
    check_names("modules", project.modules.iter().map(|module| &module.path))?;
    check_names("tests", project.tests.iter().map(|file| &file.name))?;
    check_names(
        "schemas",
        project.schemas.iter().map(|schema| &schema.dbname),
    )?;
    check_names("roles", project.roles.iter().map(|role| &role.name))?;
    check_names(
        "library_roles",
        project.library_roles.iter().map(|roles| &roles.library),
    )?;
    check_names(
        "schedules",
        project.schedules.iter().map(|schedule| &schedule.name),
    )?;

    // Libraries, modules and roles are checked when they are stored.
    for file in &project.tests {
        let checked = limits.check_source("source", &file.source);
        checked.map_err(|failure| in_entry("test", &file.name, failure))?;
    }
    for schema in &project.schemas {
        check_schema(schema, limits)
            .map_err(|failure| in_entry("schema", &schema.dbname, failure))?;
    }
    for schedule in &project.schedules {
        check_schedule(schedule, limits)
            .map_err(|failure| in_entry("schedule", &schedule.name, failure))?;
    }
    Ok(())
}

/// Checks that a list is not too long, and that its entries have different names.
fn check_names<'a>(
    field: &'static str,
    names: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), Failure> {
    check_limit(field, names.len(), "entries", ENTRIES_MAX)?;

    let mut seen = BTreeSet::new();
    for name in names {
        check_limit(field, name.len(), "bytes in one name", NAME_BYTES_MAX)?;
        if name.is_empty() {
            return Err(Failure::invalid_field(field, "each entry needs a name"));
        }
        let is_first = seen.insert(name);
        if !is_first {
            return Err(Failure::invalid_field(
                field,
                format!("{name:?} is listed twice"),
            ));
        }
    }
    Ok(())
}

fn in_entry(kind: &str, name: &str, failure: Failure) -> Failure {
    let message = format!("{kind} {name}: {}", failure.message);
    Failure { message, ..failure }
}
