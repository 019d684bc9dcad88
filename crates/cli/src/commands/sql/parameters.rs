//! Converts statement parameters that were given on the command line.

use cirrus_client::v1::{SqlCell, SqlStatement};
use cirrus_proto::json::sql::cell_from_json;
use serde_json::Value;

use super::statement;
use crate::arguments::ParameterArguments;
use crate::failure::CommandError;
use crate::json_arguments;

/// Returns the statements of a request. If there are parameters, only one statement is allowed.
pub(super) fn bind(
    statements: Vec<String>,
    arguments: ParameterArguments,
) -> Result<Vec<SqlStatement>, CommandError> {
    let ParameterArguments { parameters, json } = arguments;
    let mut statements: Vec<SqlStatement> = statements.into_iter().map(statement).collect();
    if parameters.is_empty() {
        return Ok(statements);
    }
    let [statement] = &mut statements[..] else {
        let problem = format!(
            "--param requires a single statement, got {} statements; send each statement \
             separately",
            statements.len()
        );
        return Err(CommandError::local(problem));
    };

    for (index, parameter) in parameters.into_iter().enumerate() {
        let converted = if json {
            json_cell(parameter)
        } else {
            text_cell(parameter)
        };
        let cell = converted.map_err(|problem| format!("parameter {}: {problem}", index + 1))?;
        statement.parameters.push(cell);
    }
    Ok(statements)
}

/// Converts a parameter that is JSON. One that is not becomes text.
fn json_cell(parameter: String) -> Result<SqlCell, String> {
    match json_arguments::parse(parameter.as_bytes())? {
        Some(value) => cell_from_json(value),
        None => text_cell(parameter),
    }
}

fn text_cell(parameter: String) -> Result<SqlCell, String> {
    cell_from_json(Value::String(parameter))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_client::v1::SqlNull;
    use cirrus_client::v1::sql_cell::Kind;

    use super::*;

    fn bound(parameters: &[&str], json: bool) -> Result<Vec<Kind>, CommandError> {
        let parameters = parameters
            .iter()
            .map(|&parameter| parameter.to_owned())
            .collect();
        let statements = bind(
            vec!["SELECT ?".to_owned()],
            ParameterArguments { parameters, json },
        )?;
        Ok(statements[0]
            .parameters
            .iter()
            .map(|cell| cell.kind.clone().unwrap())
            .collect())
    }

    #[test]
    fn parameters_are_text_or_json() {
        let text = |text: &str| Kind::Text(text.to_owned());
        assert_eq!(
            bound(&["7", "null", ""], false).unwrap(),
            [text("7"), text("null"), text("")]
        );
        let given = [
            "7",
            "0.5",
            "true",
            "null",
            "ada",
            "\"7\"",
            r#"{"base64":"/w=="}"#,
        ];
        let expected = [
            Kind::Int64(7),
            Kind::Double(0.5),
            Kind::Int64(1),
            Kind::Null(SqlNull {}),
            text("ada"),
            text("7"),
            Kind::Blob(vec![0xFF].into()),
        ];
        assert_eq!(bound(&given, true).unwrap(), expected);
        for wrong in [
            "[1]",
            "{}",
            "[1",
            "9223372036854775808",
            r#"{"base64":"?"}"#,
        ] {
            assert!(
                bound(&["1", wrong], true)
                    .unwrap_err()
                    .for_people(false)
                    .contains("parameter 2: "),
                "{wrong}"
            );
        }
    }

    #[test]
    fn several_statements_have_none() {
        let two = vec!["SELECT 1".to_owned(), "SELECT ?".to_owned()];
        let parameters = ParameterArguments {
            parameters: vec!["x".to_owned()],
            json: false,
        };
        assert!(bind(two.clone(), parameters).is_err());
        let none = ParameterArguments {
            parameters: Vec::new(),
            json: false,
        };
        assert_eq!(bind(two, none).unwrap().len(), 2);
    }
}
