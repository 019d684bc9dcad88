//! Translates the type with which `@return` begins into TypeScript.

use cirrus_lua::ResultType;

/// Returns the type of a procedure's result. The text may also be a mere description, as in
/// version 0.2, and then says nothing about the type.
pub(super) fn result_type(returns: &str) -> String {
    to_typescript(&ResultType::parse(returns).unwrap_or(ResultType::Any))
}

fn to_typescript(declared: &ResultType<'_>) -> String {
    match declared {
        ResultType::Any => "Value".to_owned(),
        ResultType::Boolean => "boolean".to_owned(),
        ResultType::Integer => "number | bigint".to_owned(),
        ResultType::Number => "number".to_owned(),
        ResultType::String => "string".to_owned(),
        ResultType::Bytes => "string | Uint8Array".to_owned(),
        ResultType::List => "Value[]".to_owned(),
        ResultType::Map => "{ [name: string]: Value }".to_owned(),
        ResultType::Optional(inner) => format!("{} | null", to_typescript(inner)),
        ResultType::ListOf(element) => format!("Array<{}>", to_typescript(element)),
        ResultType::Record(fields) => {
            let mut members = Vec::new();
            for (name, field) in fields {
                // A table has no field whose value is nil, but may have one with `json.null`.
                let mark = if field.is_optional() { "?" } else { "" };
                members.push(format!("{name}{mark}: {}", to_typescript(field)));
            }
            format!("{{ {} }}", members.join("; "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declared_type_is_translated() {
        for (returns, expected) in [
            ("boolean", "boolean"),
            ("integer what is left", "number | bigint"),
            ("string?", "string | null"),
            ("string?[]?", "Array<string | null> | null"),
            (
                "{id: number, by: {name: string?}}[] the rows",
                "Array<{ id: number; by: { name?: string | null } }>",
            ),
        ] {
            assert_eq!(result_type(returns), expected);
        }
    }

    #[test]
    fn what_is_not_understood_promises_nothing() {
        let too_deep = "{a: ".repeat(100_000);
        let too_many_lists = format!("any{}", "[]".repeat(100_000));
        for returns in [
            "",
            "the sum",
            "string|nil",
            "string | nil",
            "string or nil",
            "string the name, or nil",
            "nil if missing, else the row",
            "list<string>",
            "{id: int}",
            "{id: number",
            "größer",
            &too_deep,
            &too_many_lists,
        ] {
            assert_eq!(result_type(returns), "Value", "{returns:.40}");
        }
    }
}
