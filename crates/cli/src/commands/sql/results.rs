//! Prints the results of statements as tables or JSON.

use std::io;

use cirrus_client::ClientError;
use cirrus_client::v1::{SqlCell, SqlColumn, SqlQueryStreamResponse, SqlResult, SqlRow, sql_cell};
use cirrus_proto::counted;
use cirrus_proto::json::ToJson;
use cirrus_proto::json::sql::{results_to_json, row_to_json};
use comfy_table::{Attribute, Cell, Table};
use futures::{Stream, StreamExt as _};

use crate::arguments::Format;
use crate::output::{self, cell};

/// Prints the results of a request's statements.
pub(super) fn print(format: Format, results: &[SqlResult]) -> io::Result<()> {
    match format {
        Format::Json => output::json(&results_to_json(results)),
        Format::Table => {
            for result in results {
                if result.columns.is_empty() {
                    output::explain(changes(result));
                } else {
                    output::print_table(&table(result))?;
                }
            }
            Ok(())
        }
    }
}

/// Prints a query's results as they arrive. After an error, the output is incomplete, and JSON
/// output is not valid. The outer error is one in printing, and the inner one is the query's.
pub(super) async fn print_parts(
    format: Format,
    mut parts: impl Stream<Item = Result<SqlQueryStreamResponse, ClientError>> + Unpin,
) -> io::Result<Result<(), ClientError>> {
    let mut printer = Printer::new(format);
    while let Some(part) = parts.next().await {
        match part {
            Ok(part) => printer.part(part)?,
            Err(error) => return Ok(Err(error)),
        }
    }
    printer.end()?;
    Ok(Ok(()))
}

/// Prints results part by part. The output is like that of [`print`], except that a column's width
/// depends only on the rows printed so far.
pub(super) struct Printer {
    format: Format,
    /// The widths of the current table's columns so far.
    widths: Vec<u16>,
    /// The index of the statement whose result is being printed; `None` before the first part.
    statement: Option<u32>,
    /// Whether the JSON of that result has a row, so that the next one needs a comma.
    has_json_row: bool,
}

impl Printer {
    pub(super) fn new(format: Format) -> Self {
        Printer {
            format,
            widths: Vec::new(),
            statement: None,
            has_json_row: false,
        }
    }

    pub(super) fn part(&mut self, part: SqlQueryStreamResponse) -> io::Result<()> {
        match self.format {
            Format::Json => output::bytes(self.json(&part).as_bytes(), false),
            Format::Table => self.table(part),
        }
    }

    /// Closes the JSON object, or prints an empty one if there was no part.
    pub(super) fn end(&self) -> io::Result<()> {
        match self.format {
            Format::Table => Ok(()),
            Format::Json if self.statement.is_some() => output::line("]}"),
            Format::Json => print(self.format, &[]),
        }
    }

    /// Returns the text that this part adds to the JSON object.
    fn json(&mut self, part: &SqlQueryStreamResponse) -> String {
        let mut text = String::new();

        let begins_result = self.statement != Some(part.statement);
        if begins_result {
            match self.statement {
                None => text.push_str("{\"results\":["),
                Some(_) => text.push(','),
            }
            let columns = part.columns.to_json();
            text.push_str(&format!("{{\"columns\":{columns},\"rows\":["));
            self.statement = Some(part.statement);
            self.has_json_row = false;
        }

        for row in &part.rows {
            if self.has_json_row {
                text.push(',');
            }
            text.push_str(&row_to_json(row).to_string());
            self.has_json_row = true;
        }

        if part.last {
            text.push_str("],\"affected_rows\":0,\"last_insert_rowid\":0}");
        }
        text
    }

    fn table(&mut self, part: SqlQueryStreamResponse) -> io::Result<()> {
        let begins_result = self.statement != Some(part.statement);
        self.statement = Some(part.statement);
        if !begins_result {
            return self.continue_table(part.rows);
        }

        let result = SqlResult {
            columns: part.columns,
            rows: part.rows,
            ..Default::default()
        };
        if result.columns.is_empty() {
            return print(self.format, &[result]);
        }
        let table = table(&result);
        self.widths = table.column_max_content_widths();
        output::print_table(&table)
    }

    /// Prints further rows below those of the current table.
    fn continue_table(&mut self, rows: Vec<SqlRow>) -> io::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }

        // Add a header that makes the columns as wide as in the rows above. It is not printed.
        let filler = |width: &u16| SqlColumn {
            name: "x".repeat(usize::from(*width)),
            ..Default::default()
        };
        let table = table(&SqlResult {
            columns: self.widths.iter().map(filler).collect(),
            rows,
            ..Default::default()
        });
        self.widths = table.column_max_content_widths();

        let text = output::table_text(&table);
        let (_header, below_header) = text.split_once('\n').unwrap_or_default();
        output::line(below_header)
    }
}

fn changes(result: &SqlResult) -> String {
    let rows = counted(result.affected_rows, "row");
    format!("{rows} changed, last row id {}", result.last_insert_rowid)
}

fn table(result: &SqlResult) -> Table {
    let mut table = output::table([]);
    // Without this, the spaces between the columns would be styled, too.
    table.style_text_only();
    table.set_header(
        result
            .columns
            .iter()
            .map(|column| cell(column.name.as_bytes())),
    );
    for row in &result.rows {
        table.add_row(row.cells.iter().map(table_cell));
    }
    table
}

/// Formats a value for a table. NULL is printed as a word, so that it differs from empty text. On a
/// terminal, it is also dimmed, so that it differs from the text "NULL".
fn table_cell(value: &SqlCell) -> Cell {
    match &value.kind {
        None | Some(sql_cell::Kind::Null(_)) => {
            let null = Cell::new("NULL");
            if output::is_coloured(&io::stdout()) {
                null.add_attribute(Attribute::Dim)
            } else {
                null
            }
        }
        Some(sql_cell::Kind::Int64(integer)) => Cell::new(integer),
        Some(sql_cell::Kind::Double(real)) => Cell::new(real_text(*real)),
        Some(sql_cell::Kind::Text(text)) => Cell::new(cell(text.as_bytes())),
        Some(sql_cell::Kind::Blob(blob)) => Cell::new(cell(blob)),
    }
}

/// Formats a double so that it differs from an integer, even if it has no fraction: 2.0.
fn real_text(real: f64) -> String {
    format!("{real:?}")
}

#[cfg(test)]
mod tests {
    use cirrus_client::v1::SqlNull;

    use super::*;

    #[test]
    fn json_in_parts_is_json_as_a_whole() {
        let row = |n| SqlRow {
            cells: vec![SqlCell {
                kind: Some(sql_cell::Kind::Int64(n)),
            }],
        };
        let columns = vec![SqlColumn {
            name: "a\"b".to_owned(),
            declared_type: "INT".to_owned(),
        }];
        let part = |statement, columns: &[SqlColumn], rows: &[i64], last| SqlQueryStreamResponse {
            statement,
            columns: columns.to_vec(),
            rows: rows.iter().copied().map(row).collect(),
            last,
        };
        let parts = [
            part(0, &columns, &[1, 2], false),
            part(0, &[], &[3], true),
            part(1, &columns, &[], true),
            part(2, &[], &[], true),
        ];
        let mut printer = Printer::new(Format::Json);
        let text: String = parts.iter().map(|part| printer.json(part)).collect();
        let whole = [
            SqlResult {
                columns: columns.clone(),
                rows: vec![row(1), row(2), row(3)],
                ..Default::default()
            },
            SqlResult {
                columns,
                ..Default::default()
            },
            SqlResult::default(),
        ];
        let whole = results_to_json(&whole);
        assert_eq!(text + "]}", whole.to_string());
    }

    #[test]
    fn cells_keep_their_types() {
        let kinds = [
            sql_cell::Kind::Null(SqlNull {}),
            sql_cell::Kind::Int64(-7),
            sql_cell::Kind::Double(2.0),
            sql_cell::Kind::Text("a\nb".to_owned()),
            sql_cell::Kind::Blob(vec![0xff].into()),
        ];
        let cells = kinds
            .into_iter()
            .map(|kind| SqlCell { kind: Some(kind) })
            .collect();
        let columns = ["n", "i", "d", "t", "b"].map(|name| SqlColumn {
            name: name.to_owned(),
            ..Default::default()
        });
        let result = SqlResult {
            columns: columns.into(),
            rows: vec![SqlRow { cells }],
            ..Default::default()
        };
        assert_eq!(
            results_to_json(std::slice::from_ref(&result))["results"][0]["rows"].to_string(),
            r#"[[null,-7,2.0,"a\nb",{"base64":"/w=="}]]"#
        );
        let lines = output::table_text(&table(&result));
        assert!(lines.ends_with("\nNULL  -7  2.0  a\\nb  \\xff"), "{lines}");
    }
}
