//! Chooses the columns of a query over all users.
//!
//! A user may have altered a table, and may be alone on the first page. If that page decided, all
//! other users would count as failures. So the first pages are held back until enough databases
//! have answered.

use cirrus_proto::internal::v1::SqlUserResult;
use cirrus_proto::v1::SqlColumn;
use prost::Message as _;

/// A sample is full at the first of these bounds.
const SAMPLE_DATABASES: usize = 64;
const SAMPLE_BYTES: usize = 16 << 20;

/// Pages that have not been passed on yet.
#[derive(Default)]
pub(super) struct ColumnSample {
    pages: Vec<Vec<SqlUserResult>>,
}

impl ColumnSample {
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

    /// Returns a column named `user`, followed by the columns that most databases have. Returns no
    /// columns if all databases have failed.
    pub(super) fn usual_columns(&self) -> Vec<SqlColumn> {
        let databases = self.pages.iter().flatten();
        let results: Vec<_> = databases
            .filter_map(|database| database.result.as_ref())
            .collect();
        let count_alike = |columns: &[SqlColumn]| {
            results
                .iter()
                .filter(|other| are_alike(columns, &other.columns))
                .count()
        };
        let Some(usual) = results
            .iter()
            .max_by_key(|result| count_alike(&result.columns))
        else {
            return Vec::new();
        };

        let mut columns = vec![SqlColumn {
            name: "user".to_owned(),
            declared_type: String::new(),
        }];
        columns.extend_from_slice(&usual.columns);
        columns
    }

    pub(super) fn take_pages(&mut self) -> Vec<Vec<SqlUserResult>> {
        std::mem::take(&mut self.pages)
    }
}

pub(super) fn are_alike(one: &[SqlColumn], other: &[SqlColumn]) -> bool {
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

    #[test]
    fn a_user_who_is_alone_on_the_first_page_does_not_choose_the_columns() {
        let with_column = |name: &str| {
            let columns = vec![SqlColumn {
                name: name.to_owned(),
                ..Default::default()
            }];
            SqlUserResult {
                result: Some(SqlResult {
                    columns,
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let mut sample = ColumnSample::default();
        sample.push(vec![with_column("altered")]);
        assert!(!sample.is_full());

        sample.push(vec![with_column("usual"); SAMPLE_DATABASES]);
        assert!(sample.is_full());
        assert_eq!(sample.usual_columns()[1].name, "usual");
    }
}
