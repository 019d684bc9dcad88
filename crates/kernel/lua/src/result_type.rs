//! The type with which `@return` begins.
//!
//! ```text
//! type   = (name | record) { "?" | "[]" }
//! record = "{" field ":" type { "," field ":" type } "}"
//! ```

use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{LuaList, LuaValue};
use cirrus_proto::value::VALUE_DEPTH_MAX;
use indexmap::IndexMap;

/// The declared type of a procedure's result, or of a part of the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResultType<'t> {
    /// `any`.
    Any,
    /// `boolean`.
    Boolean,
    /// `integer`, which may exceed 2^53.
    Integer,
    /// `number`.
    Number,
    /// `string`, in UTF-8.
    String,
    /// `bytes`, which need not be UTF-8.
    Bytes,
    /// `list`, of any values.
    List,
    /// `map`, of any values.
    Map,
    /// `T?`.
    Optional(Box<ResultType<'t>>),
    /// `T[]`.
    ListOf(Box<ResultType<'t>>),
    /// `{name: T}`, with the fields in the order of their declaration.
    Record(IndexMap<&'t str, ResultType<'t>>),
}

impl<'t> ResultType<'t> {
    /// Parses the text after `@return`. Returns `None` if the text is a mere description.
    pub fn parse(returns: &'t str) -> Option<Self> {
        let mut parser = Parser { rest: returns };
        let parsed = parser.parse_type(0)?;

        // Of "string|nil" or "list<string>", only the beginning was understood.
        let has_ended = parser.rest.is_empty() || parser.rest.starts_with(' ');
        // In "string the name, or nil", the description takes the type back.
        let mut words = parser.rest.split(|letter: char| !letter.is_alphanumeric());
        let has_alternative = parser.take("|")
            || parser.take("or ")
            || (!parsed.is_optional() && words.any(|word| word == "nil"));
        (has_ended && !has_alternative).then_some(parsed)
    }

    /// Whether the type ends with `?`.
    pub fn is_optional(&self) -> bool {
        matches!(self, ResultType::Optional(_))
    }

    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "any" => ResultType::Any,
            "boolean" => ResultType::Boolean,
            "integer" => ResultType::Integer,
            "number" => ResultType::Number,
            "string" => ResultType::String,
            "bytes" => ResultType::Bytes,
            "list" => ResultType::List,
            "map" => ResultType::Map,
            _ => return None,
        })
    }

    /// Replaces each empty map with an empty list where this type has a list.
    fn convert_empty_maps(&self, value: &mut LuaValue) {
        match (self, &mut value.kind) {
            (ResultType::Optional(inner), _) => inner.convert_empty_maps(value),
            (ResultType::List | ResultType::ListOf(_), Some(Kind::Map(map)))
                if map.entries.is_empty() =>
            {
                value.kind = Some(Kind::List(LuaList::default()));
            }
            (ResultType::ListOf(element_type), Some(Kind::List(list))) => {
                for element in &mut list.values {
                    element_type.convert_empty_maps(element);
                }
            }
            (ResultType::Record(fields), Some(Kind::Map(map))) => {
                for entry in &mut map.entries {
                    if let Ok(name) = str::from_utf8(&entry.key)
                        && let Some(field_type) = fields.get(name)
                        && let Some(field) = &mut entry.value
                    {
                        field_type.convert_empty_maps(field);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Turns the empty tables in a result into lists where the text `returns` declares lists. In Lua,
/// `{}` can be either, and becomes a map by default.
pub(crate) fn convert_declared_lists(result: &mut LuaValue, returns: &str) {
    // Most results have no empty table, so most calls need not parse the declaration.
    if !returns.is_empty()
        && contains_empty_map(result)
        && let Some(declared) = ResultType::parse(returns)
    {
        declared.convert_empty_maps(result);
    }
}

fn contains_empty_map(value: &LuaValue) -> bool {
    match &value.kind {
        Some(Kind::List(list)) => list.values.iter().any(contains_empty_map),
        Some(Kind::Map(map)) => {
            let mut fields = map.entries.iter().flat_map(|entry| &entry.value);
            map.entries.is_empty() || fields.any(contains_empty_map)
        }
        _ => false,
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
    fn parse_type(&mut self, depth: usize) -> Option<ResultType<'t>> {
        let mut parsed = if self.take("{") {
            self.parse_record(depth + 1)?
        } else {
            ResultType::named(self.take_name()?)?
        };

        // No value is nested deeper, and dropping an endless chain would overflow the stack.
        for _ in depth..=VALUE_DEPTH_MAX {
            if self.take("?") {
                parsed = ResultType::Optional(Box::new(parsed));
            }
            if !self.take("[]") {
                return Some(parsed);
            }
            parsed = ResultType::ListOf(Box::new(parsed));
        }
        None
    }

    /// Parses what follows a record's opening brace.
    fn parse_record(&mut self, depth: usize) -> Option<ResultType<'t>> {
        if depth > VALUE_DEPTH_MAX {
            return None;
        }

        let mut fields = IndexMap::new();
        loop {
            let name = self.take_name()?;
            if !self.take(":") {
                return None;
            }
            fields.insert(name, self.parse_type(depth)?);

            if !self.take(",") {
                break;
            }
        }
        self.take("}").then_some(ResultType::Record(fields))
    }
}
