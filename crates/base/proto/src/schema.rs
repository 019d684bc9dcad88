//! Converts between a stored schema and what clients see of it.

use crate::internal::v1::StoredSchema;
use crate::v1::{SqlMigrationFormat, SqlSchema, SqlWithdrawnVersion};

impl StoredSchema {
    /// Returns the dbname's withdrawn versions, the oldest first.
    pub fn withdrawn_versions(&self) -> Vec<SqlWithdrawnVersion> {
        let withdrawn = self.plan.iter().flat_map(|plan| &plan.withdrawn);
        withdrawn.filter_map(|record| record.summary).collect()
    }

    /// Returns the highest number that a version has had, even if that is withdrawn.
    pub fn last_number(&self) -> u64 {
        let withdrawn = self.withdrawn_versions();
        let last_withdrawn = withdrawn.last().map_or(0, |summary| summary.version);
        self.version.max(last_withdrawn)
    }

    /// Returns the number of the last migration of the versions up to `version` that are not
    /// withdrawn; 0 if they have none.
    pub fn last_migration_up_to(&self, version: u64) -> u64 {
        let mut steps = self.plan.iter().flat_map(|plan| &plan.steps);
        let last_step = steps.rfind(|step| step.version <= version);
        last_step.map_or(0, |step| step.last_migration)
    }

    /// Returns the record of a version if that is withdrawn.
    pub fn find_withdrawn(&self, version: u64) -> Option<SqlWithdrawnVersion> {
        let withdrawn = self.plan.iter().flat_map(|plan| &plan.withdrawn);
        let mut summaries = withdrawn.filter_map(|record| record.summary);
        summaries.find(|summary| summary.version == version)
    }

    /// Returns the DDL with the order of columns that the databases have; `None` if that is the
    /// order in the DDL itself.
    fn reordered_ddl(&self) -> Option<String> {
        let plan = self.plan.as_ref().filter(|plan| plan.reorders_columns)?;
        let statements: Vec<&str> = plan.objects.iter().map(|object| &object.sql[..]).collect();
        // A statement may end with a comment, which would include a semicolon on its line.
        Some(statements.join("\n;\n"))
    }

    /// Returns `None` if double quotes only stand for names in this schema. Otherwise they may also
    /// stand for strings in its DDL, and in its migrations up to the returned number.
    pub fn double_quoted_strings_up_to(&self) -> Option<u64> {
        if let Some(plan) = &self.plan {
            return plan.double_quoted_strings_up_to;
        }
        // Version 0.2 stored no plan, and allowed such strings everywhere.
        let last_migration = self.migrations.last();
        Some(last_migration.map_or(0, |migration| migration.number))
    }

    /// Whether the DDL may have double-quoted strings.
    pub fn ddl_may_have_strings(&self) -> bool {
        self.double_quoted_strings_up_to().is_some()
    }

    /// Whether the migration with this number may have double-quoted strings.
    pub fn migration_may_have_strings(&self, number: u64) -> bool {
        self.double_quoted_strings_up_to()
            .is_some_and(|last_number| number <= last_number)
    }
}

/// Leaves out the plan, which only nodes need.
impl From<StoredSchema> for SqlSchema {
    fn from(stored: StoredSchema) -> Self {
        SqlSchema {
            strict_quotes: !stored.ddl_may_have_strings(),
            last_migration_with_strings: stored.double_quoted_strings_up_to(),
            withdrawn_versions: stored.withdrawn_versions(),
            reordered_ddl: stored.reordered_ddl().unwrap_or_default(),
            dbname: stored.dbname,
            version: stored.version,
            ddl: stored.ddl,
            migrations: stored.migrations,
            created_at_ms: stored.created_at_ms,
            foreign_keys: stored.foreign_keys,
            rollout: None,
        }
    }
}

/// Returns the schema without a plan, as version 0.2 would have stored it.
impl From<SqlSchema> for StoredSchema {
    fn from(public: SqlSchema) -> Self {
        StoredSchema {
            dbname: public.dbname,
            version: public.version,
            ddl: public.ddl,
            migrations: public.migrations,
            created_at_ms: public.created_at_ms,
            foreign_keys: public.foreign_keys,
            plan: None,
        }
    }
}

impl SqlMigrationFormat {
    /// All formats.
    pub const ALL: [SqlMigrationFormat; 8] = [
        SqlMigrationFormat::Unspecified,
        SqlMigrationFormat::Drizzle,
        SqlMigrationFormat::Prisma,
        SqlMigrationFormat::Sqlx,
        SqlMigrationFormat::Goose,
        SqlMigrationFormat::Dbmate,
        SqlMigrationFormat::Diesel,
        SqlMigrationFormat::GolangMigrate,
    ];

    /// Returns the name that people and exports use, such as "golang-migrate".
    pub fn name(self) -> &'static str {
        match self {
            SqlMigrationFormat::Unspecified => "plain",
            SqlMigrationFormat::Drizzle => "drizzle",
            SqlMigrationFormat::Prisma => "prisma",
            SqlMigrationFormat::Sqlx => "sqlx",
            SqlMigrationFormat::Goose => "goose",
            SqlMigrationFormat::Dbmate => "dbmate",
            SqlMigrationFormat::Diesel => "diesel",
            SqlMigrationFormat::GolangMigrate => "golang-migrate",
        }
    }

    /// Returns the format that has this [name](Self::name).
    pub fn from_name(name: &str) -> Option<SqlMigrationFormat> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::internal::v1::SqlUpgradePlan;
    use crate::v1::SqlMigration;

    /// Version 0.2 has stored the public message.
    #[test]
    fn both_messages_have_the_same_numbers() {
        let stored = StoredSchema {
            dbname: "book".into(),
            version: 2,
            ddl: "CREATE TABLE pages (text)".into(),
            migrations: vec![SqlMigration::default()],
            created_at_ms: 3,
            foreign_keys: true,
            plan: Some(SqlUpgradePlan::default()),
        };
        let decoded = SqlSchema::decode(&stored.encode_to_vec()[..]).unwrap();

        // Only the plan says what double quotes mean.
        let expected = SqlSchema {
            strict_quotes: false,
            ..SqlSchema::from(stored)
        };
        assert_eq!(decoded, expected);
    }
}
