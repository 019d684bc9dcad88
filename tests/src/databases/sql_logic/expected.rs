//! Compares answers with the answers that a test file expects.

use std::collections::HashMap;

use md5::{Digest as _, Md5};
use sqllogictest::{DefaultColumnType, QueryExpect, SortMode, StatementExpect};

use super::plain::Plain;
use super::{Answer, Rows};

/// The hash of the answer for each label. Records with the same label must have the same answer.
#[derive(Default)]
pub(super) struct Labels(HashMap<String, String>);

/// Whether a statement ended as the file expects.
pub(super) fn statement_is_as_expected(answer: &Answer, expected: &StatementExpect) -> bool {
    match expected {
        StatementExpect::Error(_) => answer.is_err(),
        StatementExpect::Ok | StatementExpect::Count(_) => answer.is_ok(),
    }
}

impl Labels {
    /// Whether a query's answer is the one in the file.
    pub(super) fn query_is_as_expected(
        &mut self,
        plain: &Plain,
        answer: &Answer,
        expected: &QueryExpect<DefaultColumnType>,
    ) -> rusqlite::Result<bool> {
        let (types, sort, label, lines) = match expected {
            QueryExpect::Error(_) => return Ok(answer.is_err()),
            QueryExpect::Results {
                types,
                sort_mode,
                label,
                results,
                ..
            } => (types, *sort_mode, label, results),
        };
        let rows = match answer {
            Ok(rows) => rows,
            // For a query that fails, the files expect an answer without rows.
            Err(_) => return Ok(lines.is_empty()),
        };
        if rows.columns != types.len() {
            return Ok(false);
        }
        let values = values(plain, rows, types, sort)?;
        let hash = hash(&values);
        let same = match label {
            Some(label) => *self.0.entry(label.clone()).or_insert_with(|| hash.clone()) == hash,
            None => true,
        };
        Ok(same && says(lines, &values, &hash))
    }
}

fn values(
    plain: &Plain,
    rows: &Rows,
    types: &[DefaultColumnType],
    sort: Option<SortMode>,
) -> rusqlite::Result<Vec<String>> {
    let row = |row: &Vec<_>| {
        row.iter()
            .zip(types)
            .map(|(value, column)| plain.written(value, column))
            .collect()
    };
    let mut rows = rows
        .rows
        .iter()
        .map(row)
        .collect::<rusqlite::Result<Vec<Vec<String>>>>()?;
    if sort == Some(SortMode::RowSort) {
        rows.sort_unstable();
    }
    let mut values: Vec<String> = rows.into_iter().flatten().collect();
    if sort == Some(SortMode::ValueSort) {
        values.sort_unstable();
    }
    Ok(values)
}

/// Returns the line with the hash of the values. A test file contains this line instead of the
/// values if their number exceeds `hash-threshold`.
fn hash(values: &[String]) -> String {
    let mut digest = Md5::new();
    values
        .iter()
        .for_each(|value| digest.update(format!("{value}\n")));
    let digest: String = digest
        .finalize()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("{} values hashing to {digest}", values.len())
}

fn says(lines: &[String], values: &[String], hash: &str) -> bool {
    match lines {
        [line] if line.contains(" values hashing to ") => line == hash,
        // The file has one value per line, or one row per line.
        _ if lines.len() == values.len() => lines
            .iter()
            .zip(values)
            .all(|(line, value)| line == value.trim_end()),
        _ => lines
            .iter()
            .flat_map(|line| line.split_whitespace())
            .eq(values.iter().map(String::as_str)),
    }
}
