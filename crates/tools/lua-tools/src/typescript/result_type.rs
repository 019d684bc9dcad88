//! Translates the type with which `@return` begins into TypeScript.
//!
//! ```text
//! type   = (name | record) { "?" | "[]" }
//! record = "{" field ":" type { "," field ":" type } "}"
//! ```

use cirrus_proto::value::VALUE_DEPTH_MAX;

/// Returns the type of a procedure's result. The text may also be a mere description, as in
/// version 0.2, and then says nothing about the type.
pub(super) fn result_type(returns: &str) -> String {
    let mut parser = Parser { rest: returns };
    let parsed = parser.parse_type(0);

    // Of "string|nil" or "list<string>", only the beginning was understood.
    let has_ended = parser.rest.is_empty() || parser.rest.starts_with(' ');
    // In "string the name, or nil", the description takes the type back.
    let mut words = parser.rest.split(|letter: char| !letter.is_alphanumeric());
    let is_optional = parsed.as_ref().is_some_and(|parsed| parsed.is_optional);
    let has_alternative =
        parser.take("|") || parser.take("or ") || (!is_optional && words.any(|word| word == "nil"));
    match parsed {
        Some(parsed) if has_ended && !has_alternative => parsed.to_typescript(),
        _ => "Value".to_owned(),
    }
}

struct Type {
    /// In TypeScript, without `| null`.
    text: String,
    is_optional: bool,
}

impl Type {
    fn required(text: String) -> Type {
        Type {
            text,
            is_optional: false,
        }
    }

    fn to_typescript(&self) -> String {
        if self.is_optional {
            format!("{} | null", self.text)
        } else {
            self.text.clone()
        }
    }
}

struct Parser<'t> {
    rest: &'t str,
}

impl<'t> Parser<'t> {
    /// Skips spaces and the symbol, if that comes next.
    fn take(&mut self, symbol: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(symbol) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn take_name(&mut self) -> Option<&'t str> {
        let is_in_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let text = self.rest.trim_start();
        self.rest = text.trim_start_matches(is_in_name);

        let name = &text[..text.len() - self.rest.len()];
        name.starts_with(|letter: char| !letter.is_ascii_digit())
            .then_some(name)
    }

    /// `depth` is the number of records around the type.
    fn parse_type(&mut self, depth: usize) -> Option<Type> {
        let text = if self.take("{") {
            self.parse_record(depth + 1)?
        } else {
            named_type(self.take_name()?)?.to_owned()
        };

        let mut parsed = Type::required(text);
        loop {
            if self.take("?") {
                parsed.is_optional = true;
            } else if self.take("[]") {
                parsed = Type::required(format!("Array<{}>", parsed.to_typescript()));
            } else {
                return Some(parsed);
            }
        }
    }

    /// Parses what follows a record's opening brace.
    fn parse_record(&mut self, depth: usize) -> Option<String> {
        if depth > VALUE_DEPTH_MAX {
            return None;
        }

        let mut fields = Vec::new();
        loop {
            let name = self.take_name()?;
            if !self.take(":") {
                return None;
            }
            let field = self.parse_type(depth)?;
            // A table has no field whose value is nil, but may have one with `json.null`.
            let mark = if field.is_optional { "?" } else { "" };
            fields.push(format!("{name}{mark}: {}", field.to_typescript()));

            if !self.take(",") {
                break;
            }
        }
        self.take("}")
            .then(|| format!("{{ {} }}", fields.join("; ")))
    }
}

fn named_type(name: &str) -> Option<&'static str> {
    Some(match name {
        "any" => "Value",
        "boolean" => "boolean",
        "integer" => "number | bigint",
        "number" => "number",
        "string" => "string",
        "bytes" => "string | Uint8Array",
        "list" => "Value[]",
        "map" => "{ [name: string]: Value }",
        _ => return None,
    })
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
        ] {
            assert_eq!(result_type(returns), "Value", "{returns:.40}");
        }
    }
}
