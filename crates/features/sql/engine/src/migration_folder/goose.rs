//! Reads a file of goose, which has comments such as `-- +goose Up` between its statements.
//!
//! goose reads line by line. A statement ends with a line that ends in a semicolon, unless it
//! stands between `StatementBegin` and `StatementEnd`.

use cirrus_proto::Failure;

use super::numbered::{Script, UpSection};
use super::refused;
use crate::text::{is_blank, split};

const MISSING_UP: &str =
    "the folder is in goose format, so this file must begin with `-- +goose Up`";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Preamble,
    Up,
    Down,
}

/// The state between two lines. Methods fail with a description of the problem.
struct Parser {
    section: Section,
    /// Whether the line is between `StatementBegin` and `StatementEnd`.
    is_in_block: bool,
    /// Whether goose would replace the names of environment variables in the line.
    substitutes_variables: bool,
    /// The lines of the statement that has not ended yet.
    statement: String,
    up: UpSection,
}

/// Whether a text has one of goose's comments.
pub(super) fn has_annotation(text: &str) -> bool {
    text.lines().any(|line| annotation(line).is_some())
}

/// Returns the statements that `goose up` would run. Fails where goose would.
pub(super) fn up_section(script: Script<'_>) -> Result<UpSection, Failure> {
    let mut parser = Parser {
        section: Section::Preamble,
        is_in_block: false,
        substitutes_variables: false,
        statement: String::new(),
        up: UpSection {
            sql: String::new(),
            in_transaction: true,
        },
    };

    for (line_number, line) in (1..).zip(script.text.lines()) {
        parser
            .read_line(line)
            .map_err(|problem| refused(script.path, format!("line {line_number}: {problem}")))?;
    }
    parser
        .finish()
        .map_err(|problem| refused(script.path, problem))
}

/// Returns what a line says to goose, in lower case. `None` if it is no comment for goose.
fn annotation(line: &str) -> Option<String> {
    let comment = line.trim_start().strip_prefix("--")?;
    let command = comment
        .trim_start_matches(['-', ' ', '\t'])
        .strip_prefix("+goose")?;
    Some(command.trim().to_ascii_lowercase())
}

impl Parser {
    fn read_line(&mut self, line: &str) -> Result<(), String> {
        if let Some(command) = annotation(line) {
            if !line.starts_with("--") {
                return Err("goose allows no white space before `-- +goose`".to_owned());
            }
            return self.obey(&command);
        }

        // If this were a garbled `+goose Down`, the statements after it would run.
        if line.trim_start().starts_with("--") && line.contains("+goose") {
            return Err("goose allows no other text before `+goose` in a comment".to_owned());
        }

        let is_comment = line.trim().is_empty() || line.trim_start().starts_with("--");
        if is_comment && self.statement.is_empty() {
            return Ok(());
        }
        match self.section {
            Section::Preamble => Err(MISSING_UP.to_owned()),
            Section::Up => self.read_sql(line),
            Section::Down => Ok(()),
        }
    }

    fn obey(&mut self, command: &str) -> Result<(), String> {
        let has_begun = self.section != Section::Preamble;
        match command {
            "up" if !has_begun => self.section = Section::Up,
            "down" if self.section == Section::Up => {
                self.check_statement_has_ended()?;
                self.section = Section::Down;
            }
            "statementbegin" if has_begun && !self.is_in_block => self.is_in_block = true,
            "statementend" if self.is_in_block => {
                self.is_in_block = false;
                self.end_statement()?;
            }
            "no transaction" => self.up.in_transaction = false,
            "envsub on" => self.substitutes_variables = true,
            "envsub off" => self.substitutes_variables = false,
            _ => return Err(format!("goose does not allow `+goose {command}` here")),
        }
        Ok(())
    }

    fn read_sql(&mut self, line: &str) -> Result<(), String> {
        if self.substitutes_variables && line.contains('$') {
            let problem = "Cirrus does not fill in environment variables (ENVSUB): write the \
                           values into the file";
            return Err(problem.to_owned());
        }

        self.statement.push_str(line);
        self.statement.push('\n');
        if !self.is_in_block && ends_with_semicolon(line) {
            self.end_statement()?;
        }
        Ok(())
    }

    /// Adds the lines so far to the result. goose sends them to SQLite on their own.
    fn end_statement(&mut self) -> Result<(), String> {
        let mut statement = std::mem::take(&mut self.statement);

        // A block needs no semicolon at its end.
        if !is_complete(&statement) {
            statement.push_str(";\n");
        }
        if !is_complete(&statement) {
            let problem = "goose would cut the statement off here: put it between `-- +goose \
                           StatementBegin` and `-- +goose StatementEnd`";
            return Err(problem.to_owned());
        }

        self.up.sql.push_str(&statement);
        Ok(())
    }

    fn check_statement_has_ended(&self) -> Result<(), String> {
        if self.is_in_block {
            return Err("`-- +goose StatementEnd` is missing".to_owned());
        }
        if !self.statement.is_empty() {
            return Err("goose needs a semicolon after the last statement".to_owned());
        }
        Ok(())
    }

    fn finish(self) -> Result<UpSection, String> {
        if self.section == Section::Preamble {
            return Err(MISSING_UP.to_owned());
        }
        self.check_statement_has_ended()?;
        Ok(self.up)
    }
}

/// Whether the last word before any comment ends in a semicolon. Like goose, this ignores quotes.
fn ends_with_semicolon(line: &str) -> bool {
    let words = line.split_whitespace();
    let last_word = words.take_while(|word| !word.starts_with("--")).last();
    last_word.is_some_and(|word| word.ends_with(';'))
}

fn is_complete(sql: &str) -> bool {
    let (_, unterminated) = split(sql);
    is_blank(unterminated)
}
