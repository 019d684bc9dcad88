//! Converts SQL's values and results to and from JSON, for the command line and HTTP.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{ToJson, base64_of, decode_base64, integer_or_double};
use crate::v1::sql_cell::Kind;
use crate::v1::{SqlCell, SqlNull, SqlResult, SqlRow};

/// Converts a statement's parameter. A boolean becomes 0 or 1, and `{"base64": "…"}` a blob.
///
/// # Errors
/// A description of the problem, for a list, another object, or a whole number beyond 64 bits.
pub fn cell_from_json(value: Value) -> Result<SqlCell, String> {
    let kind = match value {
        Value::Null => Kind::Null(SqlNull {}),
        Value::Bool(value) => Kind::Int64(value.into()),
        Value::Number(number) => integer_or_double(&number, Kind::Int64, Kind::Double)?,
        Value::String(text) => Kind::Text(text),
        Value::Array(_) | Value::Object(_) => {
            let Some(text) = value.as_object().and_then(base64_of) else {
                let problem =
                    r#"a list or an object is no value of SQL; a blob is {"base64": "…"}"#;
                return Err(problem.to_owned());
            };
            Kind::Blob(decode_base64(text)?.into())
        }
    };
    Ok(SqlCell { kind: Some(kind) })
}

/// Returns `{"results": [{"columns": […], "rows": [[…], …], "affected_rows": …,
/// "last_insert_rowid": …}, …]}`.
pub fn results_to_json(results: &[SqlResult]) -> Value {
    json!({ "results": results.to_json() })
}

/// Returns a list. Blobs become `{"base64": "…"}`; doubles that JSON cannot express become strings.
pub fn row_to_json(row: &SqlRow) -> Value {
    let cell = |cell: &SqlCell| match &cell.kind {
        None | Some(Kind::Null(_)) => Value::Null,
        Some(Kind::Int64(integer)) => Value::from(*integer),
        Some(Kind::Double(real)) if real.is_finite() => Value::from(*real),
        Some(Kind::Double(real)) => Value::from(format!("{real:?}")),
        Some(Kind::Text(text)) => Value::from(text.as_str()),
        Some(Kind::Blob(blob)) => json!({ "base64": BASE64_STANDARD.encode(blob) }),
    };
    row.cells.iter().map(cell).collect()
}
