//! The versions of a dbname's schema: storing one, and withdrawing one.
//!
//! The versions that count form a line, which has a step for each of them. A withdrawal cuts off
//! the end of that line. What is cut off becomes a side branch, which databases leave but never
//! enter. Here, version 2 was withdrawn before version 3 was stored:
//!
//! ```text
//! 1 ───────► 3 ───────► 4
//!  ▲                    ▲
//!  └─ undo ─ 2 ─ step ──┘     a database at 2 needs one of these ways back, or a restore
//! ```
//!
//! Numbers are never used again, so a database's entry alone says whether it has run a withdrawn
//! version. That its tables fit is not enough to go on, since a migration may have changed only
//! rows.

use std::collections::BTreeMap;

use cirrus_proto::internal::v1::withdrawn_version::WayBack;
use cirrus_proto::internal::v1::{SqlUpgradePlan, SqlUpgradeStep, StoredSchema, WithdrawnVersion};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlMigration, SqlPutSchemaRequest, SqlWithdrawnVersion};
use cirrus_proto::{Failure, Reason};

use super::planning::{self, next_version, with_plan};
use super::upgrade::last_migration;

/// Number of earlier versions that are kept, and also of withdrawn ones.
const VERSIONS_KEPT: usize = 16;

/// The current version of a dbname's schema, and the latest others.
#[derive(Clone, Debug, Default)]
pub struct SchemaVersions {
    /// Version 0 if there is none. That still has the list of withdrawn versions.
    current: StoredSchema,
    others: BTreeMap<u64, StoredSchema>,
}

/// What a version gets when it is stored.
#[derive(Clone, Copy, Debug)]
pub struct NewVersion {
    /// Must be above [`SchemaVersions::last_number`].
    pub number: u64,
    /// In Unix milliseconds.
    pub created_at_ms: u64,
}

impl SchemaVersions {
    /// Puts together what [`Self::current`] and [`Self::others`] have returned.
    pub fn new(current: StoredSchema, others: Vec<StoredSchema>) -> Self {
        let by_number = others.into_iter().map(|schema| (schema.version, schema));
        SchemaVersions {
            current,
            others: by_number.collect(),
        }
    }

    /// Returns the current version, which is 0 if there is none.
    pub fn current(&self) -> &StoredSchema {
        &self.current
    }

    /// Returns the other versions that are kept, by their numbers.
    pub fn others(&self) -> &BTreeMap<u64, StoredSchema> {
        &self.others
    }

    /// Returns the highest number that a version has had, even if that is withdrawn.
    pub fn last_number(&self) -> u64 {
        self.current.last_number()
    }

    /// Returns the numbers of the versions that are not withdrawn, the oldest first.
    pub fn line(&self) -> Vec<u64> {
        match &self.current.plan {
            Some(plan) => plan.steps.iter().map(|step| step.version).collect(),
            None if self.current.version == 0 => Vec::new(),
            None => vec![self.current.version],
        }
    }

    /// Adds the next version. Fails like [`next_version`], and then changes nothing.
    pub fn store(
        &mut self,
        request: &SqlPutSchemaRequest,
        new: NewVersion,
        limits: &SqlLimits,
    ) -> Result<(), Failure> {
        let before = Some(&self.current).filter(|current| current.version > 0);
        let mut next = next_version(before, request, new.number, limits)?;
        next.plan.get_or_insert_default().withdrawn = withdrawn_records(&self.current).to_vec();
        self.advance_to(next, new, limits);
        Ok(())
    }

    /// Gives a step to `next` to each earlier withdrawn version that has no way back, if it can.
    fn add_steps_back(&self, next: &mut StoredSchema, limits: &SqlLimits) {
        let mut withdrawn = withdrawn_records(next).to_vec();
        for record in &mut withdrawn {
            let number = number_of(record);
            if record.way_back.is_none()
                && number < next.version
                && let Some(step) = self.find_step_back(number, next, limits)
            {
                set_way_back(record, WayBack::Step(step), next.version);
            }
        }
        next.plan.get_or_insert_default().withdrawn = withdrawn;
    }

    /// Returns a step from a withdrawn version to `next`, if there is one after which a database is
    /// as if it had never left the line.
    fn find_step_back(
        &self,
        withdrawn: u64,
        next: &StoredSchema,
        limits: &SqlLimits,
    ) -> Option<SqlUpgradeStep> {
        let side = self.others.get(&withdrawn)?;

        // Equal tables would not be enough, since a migration may have changed only rows.
        let shared_until = branch_point(next, withdrawn).last_migration;
        let is_on_branch = |migration: &&SqlMigration| {
            shared_until < migration.number && migration.number <= last_migration(side)
        };
        let has_run = side.migrations.iter().filter(is_on_branch);
        let would_run = next.migrations.iter().filter(is_on_branch);
        if !has_run.eq(would_run) {
            return None;
        }

        // That the step cannot be derived is no fault of `next`. The databases stay where they are,
        // and their failed upgrades say so.
        planning::step_from_withdrawn(side, next, limits).ok()
    }

    /// Withdraws a version and all later ones, and returns their numbers: none if it is withdrawn
    /// already. The version before it is current again.
    ///
    /// Fails with `CHANGE_REFUSED`, and then changes nothing.
    pub fn withdraw(
        &mut self,
        version: u64,
        now_ms: u64,
        limits: &SqlLimits,
    ) -> Result<Vec<u64>, Failure> {
        if find_withdrawn(&self.current, version).is_some() {
            return Ok(Vec::new());
        }
        let mut numbers = self.line();
        if !numbers.contains(&version) {
            return Err(refused(format!(
                "there is no version {version} to withdraw; `cirrus sql schema list` shows the \
                 current version"
            )));
        }
        numbers.retain(|number| *number >= version);

        // A way back that came with one of these versions must not be taken any more.
        let mut withdrawn = withdrawn_records(&self.current).to_vec();
        for record in &mut withdrawn {
            let summary = record.summary.get_or_insert_default();
            if summary.rejoins_at_version >= version {
                summary.rejoins_at_version = 0;
                record.way_back = None;
            }
        }
        for &number in &numbers {
            withdrawn.push(self.record_of(number, now_ms)?);
        }
        withdrawn.sort_by_key(number_of);

        let mut restored = self.version_before(version, limits)?;
        restored.plan.get_or_insert_default().withdrawn = withdrawn;
        self.others.remove(&restored.version);
        self.replace_current(restored, limits);
        Ok(numbers)
    }

    /// Returns the record of a version that is being withdrawn.
    fn record_of(&self, version: u64, now_ms: u64) -> Result<WithdrawnVersion, Failure> {
        let summary = SqlWithdrawnVersion {
            version,
            previous_version: self.number_before(version)?,
            created_at_ms: self.kept(version)?.created_at_ms,
            withdrawn_at_ms: now_ms,
            rejoins_at_version: 0,
        };
        Ok(WithdrawnVersion {
            summary: Some(summary),
            way_back: None,
        })
    }

    /// Returns the version that was current when this one was stored, with a plan.
    fn version_before(&self, version: u64, limits: &SqlLimits) -> Result<StoredSchema, Failure> {
        match self.number_before(version)? {
            0 => Ok(StoredSchema {
                dbname: self.current.dbname.clone(),
                plan: Some(SqlUpgradePlan::default()),
                ..Default::default()
            }),
            number => with_plan(self.kept(number)?.clone(), limits),
        }
    }

    fn number_before(&self, version: u64) -> Result<u64, Failure> {
        let plan = self.kept(version)?.plan.as_ref();
        plan.and_then(|plan| plan.previous_version).ok_or_else(|| {
            refused(format!(
                "schema version {version} was stored by Cirrus 0.2, which did not keep the \
                 previous version, so there is no version to return to; store a corrected schema \
                 as a new version instead"
            ))
        })
    }

    fn kept(&self, version: u64) -> Result<&StoredSchema, Failure> {
        if version == self.current.version {
            return Ok(&self.current);
        }
        self.others.get(&version).ok_or_else(|| {
            refused(format!(
                "schema version {version} is needed, but is not kept; Cirrus keeps only the latest \
                 {VERSIONS_KEPT} versions, or fewer if the schema is large"
            ))
        })
    }

    /// Adds a version that is like the current one, but runs `undo` in the databases that have the
    /// withdrawn `version`. Does nothing if they have this way back already.
    ///
    /// Fails with `CHANGE_REFUSED`, `SQL_TOO_LARGE` or `SCHEMA_INVALID`, and then changes nothing.
    pub fn store_undo(
        &mut self,
        version: u64,
        undo: &str,
        new: NewVersion,
        limits: &SqlLimits,
    ) -> Result<(), Failure> {
        planning::check_size("undo", undo, limits)?;
        if self.current.version == 0 {
            return Err(refused(
                "an undo script returns databases to the current schema version, but no version \
                 would be left. Withdraw without --undo, store the corrected schema with `cirrus \
                 sql schema set`, and then repeat this command with --undo"
                    .to_owned(),
            ));
        }

        let mut next = self.current.clone();
        next.version = new.number;
        let plan = next.plan.get_or_insert_default();
        plan.steps.push(SqlUpgradeStep {
            version: new.number,
            last_migration: last_migration(&self.current),
            ..Default::default()
        });

        let mut records = plan.withdrawn.iter_mut();
        let Some(record) = records.find(|record| number_of(record) == version) else {
            return Err(Failure::bug(format!(
                "an undo script was stored before version {version} was withdrawn"
            )));
        };
        let way_back = WayBack::Undo(undo.to_owned());
        if record.way_back.as_ref() == Some(&way_back) {
            return Ok(());
        }
        set_way_back(record, way_back, new.number);

        planning::check_undo(self.kept(version)?, &next, limits)?;
        self.advance_to(next, new, limits);
        Ok(())
    }

    /// Makes a new version the current one.
    fn advance_to(&mut self, mut next: StoredSchema, new: NewVersion, limits: &SqlLimits) {
        debug_assert!(
            next.version > self.last_number(),
            "a version's number is never used again"
        );
        next.created_at_ms = new.created_at_ms;
        next.plan.get_or_insert_default().previous_version = Some(self.current.version);
        self.replace_current(next, limits);
    }

    /// Replaces the current version, and keeps it among the others in place of the oldest.
    fn replace_current(&mut self, mut current: StoredSchema, limits: &SqlLimits) {
        self.add_steps_back(&mut current, limits);

        let replaced = std::mem::replace(&mut self.current, current);
        if replaced.version > 0 {
            self.others.insert(replaced.version, replaced);
        }
        self.forget_oldest();
    }

    /// Removes the versions beyond [`VERSIONS_KEPT`]. The withdrawn ones are counted apart, or a
    /// series of failed deployments would displace the version to which each of them returns.
    fn forget_oldest(&mut self) {
        let numbers = self.others.keys().copied();
        let (withdrawn, on_line): (Vec<u64>, Vec<u64>) =
            numbers.partition(|number| find_withdrawn(&self.current, *number).is_some());

        for kept in [withdrawn, on_line] {
            for number in kept.iter().rev().skip(VERSIONS_KEPT) {
                self.others.remove(number);
            }
        }
    }
}

/// A place on the line of versions. The default is the one before the first version.
#[derive(Clone, Copy, Default)]
pub(super) struct Position {
    pub(super) version: u64,
    pub(super) last_migration: u64,
}

impl Position {
    fn after(step: &SqlUpgradeStep) -> Position {
        Position {
            version: step.version,
            last_migration: step.last_migration,
        }
    }
}

/// Returns the place at which the branch with a withdrawn version has left the line.
pub(super) fn branch_point(schema: &StoredSchema, withdrawn: u64) -> Position {
    let mut version = withdrawn;
    while let Some(record) = find_withdrawn(schema, version) {
        let previous_version = record.summary.unwrap_or_default().previous_version;
        debug_assert!(previous_version < version, "numbers only grow");
        version = previous_version;
    }

    let mut steps = schema.plan.iter().flat_map(|plan| &plan.steps);
    let step = steps.find(|step| step.version == version);
    step.map(Position::after).unwrap_or_default()
}

/// Returns the record of a version if that is withdrawn.
pub(super) fn find_withdrawn(schema: &StoredSchema, version: u64) -> Option<&WithdrawnVersion> {
    let mut records = withdrawn_records(schema).iter();
    records.find(|record| number_of(record) == version)
}

fn withdrawn_records(schema: &StoredSchema) -> &[WithdrawnVersion] {
    match &schema.plan {
        Some(plan) => &plan.withdrawn,
        None => &[],
    }
}

fn number_of(record: &WithdrawnVersion) -> u64 {
    record.summary.unwrap_or_default().version
}

fn set_way_back(record: &mut WithdrawnVersion, way_back: WayBack, from_version: u64) {
    record.way_back = Some(way_back);
    record.summary.get_or_insert_default().rejoins_at_version = from_version;
}

fn refused(problem: String) -> Failure {
    Failure::new(Reason::ChangeRefused, problem)
}
