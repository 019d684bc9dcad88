//! Makes the changes of one release, and notes what each of them replaces.

use std::collections::BTreeSet;

use cirrus_kv::Transaction;
use cirrus_lua::Extensions;
use cirrus_proto::internal::v1::definition::Value;
use cirrus_proto::internal::v1::{Definition, SchemaPosition, StoredAccess, StoredRelease};
use cirrus_proto::releases::DEFAULT_PROJECT;
use cirrus_proto::v1::{
    DefinitionKind as Kind, Project, ReleaseAction, ReleaseChange, SourceFile, SqlPutSchemaRequest,
};
use cirrus_proto::{Failure, Reason};

use super::definitions::{self, blame};
use super::project_code::ProjectCode;
use super::{Budget, owners, records, uploads};
use crate::reads::Reads;
use crate::security::{access, write_access};
use crate::{SchemaEngine, schedules, schemas};

/// A release that is being made.
pub(super) struct Draft<'a, 'v> {
    project: &'a str,
    author: &'a str,
    transaction: &'a mut Transaction<'v>,
    /// The roles, with the changes so far.
    rights: StoredAccess,
    budget: Budget,
    /// The ids of the schedules that could not run before. They do not stop the release.
    broken_schedules: BTreeSet<u64>,
    changes: Changes,
}

/// What a release has done.
#[derive(Default)]
pub(super) struct Changes {
    /// For people, and for the checks.
    pub(super) described: Vec<ReleaseChange>,
    /// The earlier state of each definition that has changed.
    pub(super) replaced: Vec<Definition>,
    /// The project's schemas, before and after it.
    pub(super) schemas_before: Vec<SchemaPosition>,
    pub(super) schemas_after: Vec<SchemaPosition>,
}

impl<'a, 'v> Draft<'a, 'v> {
    pub(super) fn begin(
        project: &'a str,
        author: &'a str,
        budget: Budget,
        transaction: &'a mut Transaction<'v>,
    ) -> Result<Self, Failure> {
        let mut broken_schedules = BTreeSet::new();
        for schedule in schedules::all(transaction)? {
            budget.check()?;
            if schedules::check_callable(&schedule, transaction).is_err() {
                broken_schedules.insert(schedule.id);
            }
        }

        Ok(Draft {
            project,
            author,
            rights: access(transaction)?,
            budget,
            transaction,
            broken_schedules,
            changes: Changes::default(),
        })
    }

    /// Stores what a project lists, and removes what it no longer does. The changed libraries get
    /// the number `version`.
    pub(super) fn deploy(
        &mut self,
        project: &Project,
        version: u32,
        engine: &dyn SchemaEngine,
        extensions: Extensions,
    ) -> Result<(), Failure> {
        let code = ProjectCode::of(project)?;
        let mut targets = definitions::listed_in(project)?;
        let mut removals = owners::of_project(self.transaction, self.project)?;
        removals.retain(|owned| !is_listed(owned, &targets, &code.libraries));
        targets.extend(removals);

        // The removals come before the uploads, so that nothing can require a library that goes.
        self.set_all(targets)?;
        self.upload_all(&code, version, extensions)?;
        for schema in &project.schemas {
            self.budget.check()?;
            self.put_schema(schema, engine)
                .map_err(|failure| blame(Kind::Schema, &schema.dbname, failure))?;
        }
        Ok(())
    }

    /// Restores what a release has replaced, except for its schemas.
    pub(super) fn restore(&mut self, undone: &StoredRelease) -> Result<(), Failure> {
        self.check_libraries_are_as_left(undone)?;
        self.set_all(undone.replaced.clone())?;
        for schema in &undone.schemas_before {
            let current = schema_position(self.transaction, &schema.dbname)?;
            self.changes
                .described
                .push(describe_schema(&current, &current));
        }
        Ok(())
    }

    /// Fails if a rollback would also undo a later change that another project has made.
    fn check_libraries_are_as_left(&self, undone: &StoredRelease) -> Result<(), Failure> {
        let plan = records::plan_of(undone);
        for change in plan.altered(Kind::Library) {
            let name = &change.name;
            let present = version_of(&self.read(Kind::Library, name)?);
            if present == change.version_after || present == change.version_before {
                continue;
            }

            let other = super::origin_of(self.transaction, name)?.project;
            let problem = format!(
                "library {name} was changed after release {} of {}, so that release cannot be \
                 rolled back; see `cirrus releases {other}`",
                plan.release_after, plan.project
            );
            return Err(Failure::new(Reason::ChangeRefused, problem));
        }
        Ok(())
    }

    /// Checks that the cluster's schedules can still run, and returns the changes.
    pub(super) fn finish(mut self) -> Result<Changes, Failure> {
        write_access(&self.rights, self.transaction)?;
        for schedule in schedules::all(self.transaction)? {
            self.budget.check()?;
            if !self.broken_schedules.contains(&schedule.id) {
                schedules::check_callable(&schedule, self.transaction)
                    .map_err(|failure| blame(Kind::Schedule, &schedule.name, failure))?;
            }
        }

        let described = &mut self.changes.described;
        described.sort_by_cached_key(|change| (change.kind, change.name.clone()));
        Ok(self.changes)
    }

    fn read(&self, kind: Kind, name: &str) -> Result<Definition, Failure> {
        definitions::read(self.transaction, &self.rights, kind, name)
    }

    fn set_all(&mut self, mut targets: Vec<Definition>) -> Result<(), Failure> {
        targets.sort_by_key(Phase::of);
        for target in targets {
            self.budget.check()?;
            let before = self.read(target.kind(), &target.name)?;
            if before.value != target.value {
                definitions::write_value(&target, self.author, &mut self.rights, self.transaction)
                    .map_err(|failure| blame(target.kind(), &target.name, failure))?;
            }
            let detail = remark(&before, &target);
            self.record(before, target, detail)?;
        }
        Ok(())
    }

    fn upload_all(
        &mut self,
        code: &ProjectCode,
        version: u32,
        extensions: Extensions,
    ) -> Result<(), Failure> {
        let mut earlier = Vec::new();
        for file in &code.libraries {
            earlier.push(self.read(Kind::Library, &file.name)?);
        }

        let mut details = uploads::upload_changed(
            code,
            version,
            self.author,
            extensions,
            self.budget,
            self.transaction,
        )?;
        for before in earlier {
            let after = Definition {
                owner: self.project.to_owned(),
                ..self.read(Kind::Library, &before.name)?
            };
            let detail = details.remove(&before.name).unwrap_or_default();
            self.record(before, after, detail)?;
        }
        Ok(())
    }

    /// Stores the owner of a definition whose value is written, and notes the change.
    fn record(
        &mut self,
        before: Definition,
        mut after: Definition,
        detail: String,
    ) -> Result<(), Failure> {
        if after.value.is_none() {
            after.owner.clear();
        } else if self.project == DEFAULT_PROJECT {
            after.owner.clone_from(&before.owner);
        }
        owners::set(after.kind(), &after.name, &after.owner, self.transaction)?;

        let action = match (&before.value, &after.value) {
            (None, None) => return Ok(()),
            (None, Some(_)) => ReleaseAction::Added,
            (Some(_), None) => ReleaseAction::Removed,
            (Some(old), Some(new)) if old != new => ReleaseAction::Changed,
            _ if before.owner != after.owner => ReleaseAction::Reassigned,
            _ => ReleaseAction::Unchanged,
        };
        let mut change = ReleaseChange {
            kind: before.kind,
            name: before.name.clone(),
            action: action.into(),
            version_before: version_of(&before),
            version_after: version_of(&after),
            detail,
            taken_from: String::new(),
        };

        if action != ReleaseAction::Unchanged {
            if before.owner != self.project {
                change.taken_from.clone_from(&before.owner);
            }
            self.changes.replaced.push(before);
        }
        self.changes.described.push(change);
        Ok(())
    }

    fn put_schema(
        &mut self,
        request: &SqlPutSchemaRequest,
        engine: &dyn SchemaEngine,
    ) -> Result<(), Failure> {
        let before = schema_position(self.transaction, &request.dbname)?;
        let reply = engine.put(request, self.transaction)?;
        let after = schema_position(self.transaction, &request.dbname)?;

        self.changes.described.push(ReleaseChange {
            detail: schemas::describe_replaced(reply)?,
            ..describe_schema(&before, &after)
        });
        self.changes.schemas_before.push(before);
        self.changes.schemas_after.push(after);
        Ok(())
    }
}

/// The order in which definitions are written. A role must exist for as long as a library has it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    SetRoles,
    Others,
    RemoveRoles,
}

impl Phase {
    fn of(target: &Definition) -> Phase {
        match target.kind() {
            Kind::Role if target.value.is_some() => Phase::SetRoles,
            Kind::Role => Phase::RemoveRoles,
            _ => Phase::Others,
        }
    }
}

/// Returns what people may not expect of a change, if anything.
fn remark(before: &Definition, after: &Definition) -> String {
    match (&before.value, &after.value) {
        (Some(Value::Schedule(old)), Some(Value::Schedule(new)))
            if !schedules::has_same_ticks(old, new) =>
        {
            "it begins again with tick 1".to_owned()
        }
        _ => String::new(),
    }
}

fn is_listed(owned: &Definition, listed: &[Definition], libraries: &[SourceFile]) -> bool {
    if owned.kind() == Kind::Library {
        return libraries.iter().any(|file| file.name == owned.name);
    }
    listed
        .iter()
        .any(|other| other.kind == owned.kind && other.name == owned.name)
}

/// Returns a library's active version; 0 if there is none, and for other definitions.
pub(super) fn version_of(definition: &Definition) -> u64 {
    match definition.value {
        Some(Value::LibraryVersion(version)) => version,
        _ => 0,
    }
}

fn schema_position(reads: &dyn Reads, dbname: &str) -> Result<SchemaPosition, Failure> {
    let schema = schemas::current(reads, dbname)?.unwrap_or_default();
    let numbers = schema.migrations.iter().map(|migration| migration.number);
    Ok(SchemaPosition {
        dbname: dbname.to_owned(),
        version: schema.version,
        last_migration: numbers.max().unwrap_or(0),
    })
}

fn describe_schema(before: &SchemaPosition, after: &SchemaPosition) -> ReleaseChange {
    let action = if before.version == after.version {
        ReleaseAction::Unchanged
    } else if before.version == 0 {
        ReleaseAction::Added
    } else {
        ReleaseAction::Changed
    };
    ReleaseChange {
        kind: Kind::Schema.into(),
        name: after.dbname.clone(),
        action: action.into(),
        version_before: before.version,
        version_after: after.version,
        ..ReleaseChange::default()
    }
}
