//! Chooses the columns and the schema version that all databases in a query over all users must
//! have.
//!
//! A user may have altered a table, or be the canary of a rollout, and may be alone on the first
//! page. If that page decided, all other users would count as failures. So the first pages are held
//! back until enough databases have answered.

use cirrus_proto::internal::v1::SqlUserResult;
use cirrus_proto::v1::SqlColumn;
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

/// A sample is full at the first of these bounds.
const SAMPLE_DATABASES: usize = 64;
const SAMPLE_BYTES: usize = 16 << 20;

/// What results must have in common, so that their rows mean the same.
pub(super) struct Shape {
    columns: Vec<SqlColumn>,
    schema_version: u64,
}

impl Shape {
    /// Returns the shape of a database's result; `None` if the database has failed.
    fn of(database: &SqlUserResult) -> Option<Shape> {
        Some(Shape {
            columns: database.result.as_ref()?.columns.clone(),
            schema_version: database.schema_version,
        })
    }

    /// Returns a column named `user`, followed by the databases' columns.
    pub(super) fn columns_with_user(&self) -> Vec<SqlColumn> {
        let mut columns = vec![SqlColumn {
            name: "user".to_owned(),
            declared_type: String::new(),
        }];
        columns.extend_from_slice(&self.columns);
        columns
    }

    fn has_columns_of(&self, database: &SqlUserResult) -> bool {
        let result = database.result.as_ref();
        result.is_some_and(|result| are_alike(&self.columns, &result.columns))
    }

    fn fits(&self, database: &SqlUserResult) -> bool {
        database.schema_version == self.schema_version && self.has_columns_of(database)
    }

    /// Fails with SQL_INVALID if a database's result has another shape.
    pub(super) fn check(&self, database: &SqlUserResult) -> Result<(), Failure> {
        let version = database.schema_version;
        if version != self.schema_version {
            let problem = format!(
                "this database has schema version {version}, but other databases have version {}; \
                 wait until all databases have the same version, or pass --mixed-versions \
                 (mixed_versions in the API)",
                self.schema_version
            );
            return Err(Failure::new(Reason::SqlInvalid, problem).with("schema_version", version));
        }
        if !self.has_columns_of(database) {
            let problem = "the query returns different columns for this database than for other \
                           databases; list the columns instead of using *, or give all databases \
                           the same schema";
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }
        Ok(())
    }
}

/// Pages that have not been passed on yet.
#[derive(Default)]
pub(super) struct ShapeSample {
    pages: Vec<Vec<SqlUserResult>>,
}

impl ShapeSample {
    pub(super) fn push(&mut self, page: Vec<SqlUserResult>) {
        self.pages.push(page);
    }

    pub(super) fn is_full(&self) -> bool {
        let bytes: usize = self
            .pages
            .iter()
            .flatten()
            .map(SqlUserResult::encoded_len)
            .sum();
        self.pages.iter().flatten().count() >= SAMPLE_DATABASES || bytes >= SAMPLE_BYTES
    }

    /// Returns the shape that most databases have; `None` if all have failed.
    pub(super) fn usual_shape(&self) -> Option<Shape> {
        let databases = || self.pages.iter().flatten();
        let count_fitting = |shape: &Shape| {
            let fitting = databases().filter(|database| shape.fits(database));
            fitting.count()
        };
        databases().filter_map(Shape::of).max_by_key(count_fitting)
    }

    pub(super) fn take_pages(&mut self) -> Vec<Vec<SqlUserResult>> {
        std::mem::take(&mut self.pages)
    }
}

fn are_alike(one: &[SqlColumn], other: &[SqlColumn]) -> bool {
    one.len() == other.len()
        && one
            .iter()
            .zip(other)
            .all(|(one, other)| one.name.eq_ignore_ascii_case(&other.name))
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::SqlResult;

    use super::*;

    fn database(column: &str, schema_version: u64) -> SqlUserResult {
        let columns = vec![SqlColumn {
            name: column.to_owned(),
            ..Default::default()
        }];
        SqlUserResult {
            result: Some(SqlResult {
                columns,
                ..Default::default()
            }),
            schema_version,
            ..Default::default()
        }
    }

    #[test]
    fn a_user_who_is_alone_on_the_first_page_does_not_choose_the_columns() {
        let usual = database("usual", 1);
        for unusual in [database("altered", 1), database("usual", 2)] {
            let mut sample = ShapeSample::default();
            sample.push(vec![unusual.clone()]);
            assert!(!sample.is_full());

            sample.push(vec![usual.clone(); SAMPLE_DATABASES]);
            assert!(sample.is_full());
            let shape = sample.usual_shape().expect("no database has failed");
            assert_eq!(shape.columns_with_user()[1].name, "usual");
            assert_eq!(shape.check(&usual), Ok(()));
            assert!(shape.check(&unusual).is_err(), "{unusual:?}");
        }
    }
}
