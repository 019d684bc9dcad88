//! Checks a call's keys and arguments against its function's declaration.

use bytes::Bytes;
use cirrus_kv::parse_integer;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{
    LuaValue, ParameterType, ProcedureDeclaration, ProcedureParameter, Trigger,
};
use cirrus_proto::{Failure, Reason, counted};

use crate::api::{MANY, argument_count};
use crate::declarations::VARIADIC;
use crate::invocation::Arguments;
use crate::path::shortened;
use crate::text::EXACT_INTEGER_MAX;

/// Checks whether a function with this declaration may be called with `key_count` keys and these
/// arguments.
///
/// Fails with [`Reason::InvalidField`], and names the field and the parameter.
pub fn check_arguments(
    declaration: &ProcedureDeclaration,
    key_count: usize,
    arguments: Arguments<'_>,
) -> Result<(), Failure> {
    check(declaration, key_count, arguments).map(drop)
}

/// Checks the number of keys, and the number and types of arguments. Converts strings to the
/// declared types of their parameters, and returns these values. `None` means that the function
/// receives the arguments as they are.
///
/// Fails with [`Reason::InvalidField`], and names the field and the parameter.
pub(crate) fn check(
    declaration: &ProcedureDeclaration,
    key_count: usize,
    arguments: Arguments<'_>,
) -> Result<Option<Vec<LuaValue>>, Failure> {
    check_key_count(declaration, key_count)?;

    // A function that declares no parameters accepts any arguments.
    if declaration.parameters.is_empty() {
        return Ok(None);
    }

    check_argument_count(declaration, arguments)?;
    match arguments {
        Arguments::Values(values) => {
            check_types(declaration, values)?;
            Ok(None)
        }
        Arguments::Strings(strings) => convert_strings(declaration, strings).map(Some),
    }
}

/// Fails unless the call has as many keys as the function declares, if it declares any.
fn check_key_count(declaration: &ProcedureDeclaration, key_count: usize) -> Result<(), Failure> {
    let ProcedureDeclaration { name, keys, .. } = declaration;
    if keys.is_empty() || keys.len() == key_count {
        return Ok(());
    }

    let problem = format!(
        "{name} takes {} ({}), got {key_count}; pass one key for each name, in this order (on \
         the command line, repeat --key)",
        counted(keys.len(), "key"),
        keys.join(", ")
    );
    // Only gRPC has a field of this name, so the message does not begin with it.
    Err(Failure::new(Reason::InvalidField, problem).with("field", "more_keys"))
}

/// Fails if an argument does not have the type of its parameter.
fn check_types(declaration: &ProcedureDeclaration, values: &[LuaValue]) -> Result<(), Failure> {
    for (index, value) in values.iter().enumerate() {
        if let Some(parameter) = parameter_at(declaration, index)
            && !fits(parameter, value)
        {
            let field = format!("values[{index}]");
            return Err(mismatch(declaration, parameter, field, &shown(value)));
        }
    }
    Ok(())
}

/// Converts each argument to the type of its parameter. One without a parameter remains a string.
fn convert_strings(
    declaration: &ProcedureDeclaration,
    strings: &[Bytes],
) -> Result<Vec<LuaValue>, Failure> {
    let mut values = Vec::with_capacity(strings.len());
    for (index, text) in strings.iter().enumerate() {
        let Some(parameter) = parameter_at(declaration, index) else {
            let kind = Kind::Bytes(text.clone());
            values.push(LuaValue { kind: Some(kind) });
            continue;
        };

        let Some(kind) = parse_as(parameter.r#type(), text) else {
            let field = format!("args[{index}]");
            let actual = format!("the text {}", quoted(text));
            return Err(mismatch(declaration, parameter, field, &actual));
        };
        values.push(LuaValue { kind: Some(kind) });
    }
    Ok(values)
}

/// Returns the parameter for the argument with this index. A final `...` takes all later ones.
fn parameter_at(declaration: &ProcedureDeclaration, index: usize) -> Option<&ProcedureParameter> {
    let parameters = &declaration.parameters;
    let variadic = parameters.last().filter(|last| last.name == VARIADIC);
    parameters.get(index).or(variadic)
}

/// Parses text as a value of this type. Lists and maps cannot be given as text.
fn parse_as(parameter_type: ParameterType, text: &Bytes) -> Option<Kind> {
    match parameter_type {
        ParameterType::Any | ParameterType::String | ParameterType::Unspecified => {
            Some(Kind::Bytes(text.clone()))
        }
        ParameterType::Boolean => boolean(text),
        ParameterType::Integer => parse_integer(text).map(Kind::Int64),
        ParameterType::Number => number(text),
        ParameterType::List | ParameterType::Map => None,
    }
}

/// Fails if there are fewer or more arguments than the declaration allows.
fn check_argument_count(
    declaration: &ProcedureDeclaration,
    arguments: Arguments<'_>,
) -> Result<(), Failure> {
    let ProcedureDeclaration {
        name, parameters, ..
    } = declaration;

    // A handler gets all its arguments, whether it declares them or not.
    let is_handler = declaration.trigger() != Trigger::Unspecified;
    let is_variadic = parameters.last().is_some_and(|last| last.name == VARIADIC);
    let is_unlimited = is_handler || is_variadic;
    let least = parameters
        .iter()
        .filter(|parameter| !parameter.optional && parameter.name != VARIADIC)
        .count();
    let most = if is_unlimited { MANY } else { parameters.len() };
    let allowed = least..=most;

    let count = arguments.count();
    if allowed.contains(&count) {
        return Ok(());
    }

    let field = match arguments {
        Arguments::Strings(_) => "args",
        Arguments::Values(_) => "values",
    };
    let expected = argument_count(&allowed);
    let names: Vec<&str> = parameters
        .iter()
        .map(|parameter| parameter.name.as_str())
        .collect();
    let problem = format!(
        "{name} takes {expected} after its keys ({}), got {count}",
        names.join(", ")
    );
    Err(Failure::invalid_field(field, problem).with("actual", count))
}

/// Whether a parameter accepts this value.
fn fits(parameter: &ProcedureParameter, value: &LuaValue) -> bool {
    match (parameter.r#type(), &value.kind) {
        (_, None | Some(Kind::Nil(_))) => {
            parameter.optional || parameter.r#type() == ParameterType::Any
        }
        (ParameterType::Any | ParameterType::Unspecified, _)
        | (ParameterType::Boolean, Some(Kind::Boolean(_)))
        | (ParameterType::Integer | ParameterType::Number, Some(Kind::Int64(_)))
        | (ParameterType::Number, Some(Kind::Double(_)))
        | (ParameterType::String, Some(Kind::Bytes(_)))
        | (ParameterType::List, Some(Kind::List(_)))
        | (ParameterType::Map, Some(Kind::Map(_))) => true,
        // Accept a double without a fraction, since Lua and some clients have only one type of
        // number.
        (ParameterType::Integer, Some(Kind::Double(number))) => {
            number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX as f64
        }
        // An empty Lua table is both a list and a map.
        (ParameterType::List, Some(Kind::Map(map))) => map.entries.is_empty(),
        _ => false,
    }
}

fn boolean(text: &[u8]) -> Option<Kind> {
    match text {
        b"true" => Some(Kind::Boolean(true)),
        b"false" => Some(Kind::Boolean(false)),
        _ => None,
    }
}

/// Parses a finite number. Whole numbers of up to 64 bits are exact; others become the nearest
/// double.
fn number(text: &[u8]) -> Option<Kind> {
    if let Some(integer) = parse_integer(text) {
        return Some(Kind::Int64(integer));
    }
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    number.is_finite().then_some(Kind::Double(number))
}

/// Returns the failure for an argument of the wrong type. `actual` describes the argument.
fn mismatch(
    declaration: &ProcedureDeclaration,
    parameter: &ProcedureParameter,
    field: String,
    actual: &str,
) -> Failure {
    let expected = match parameter.r#type() {
        ParameterType::Integer => "a whole number of 64 bits",
        ParameterType::Number => "a number",
        ParameterType::Boolean => "true or false",
        ParameterType::String => "a string",
        ParameterType::List => "a list (a typed value, not text)",
        ParameterType::Map => "a map (a typed value, not text)",
        ParameterType::Any | ParameterType::Unspecified => "a value",
    };
    let function = &declaration.name;
    let name = &parameter.name;
    let problem = format!("{function}'s argument {name} must be {expected}, got {actual}");
    Failure::invalid_field(&field, problem).with("parameter", name)
}

/// Describes a value for a message.
fn shown(value: &LuaValue) -> String {
    match &value.kind {
        None | Some(Kind::Nil(_)) => "nil".to_owned(),
        Some(Kind::Boolean(boolean)) => boolean.to_string(),
        Some(Kind::Int64(integer)) => integer.to_string(),
        Some(Kind::Double(number)) => number.to_string(),
        Some(Kind::Bytes(bytes)) => format!("the string {}", quoted(bytes)),
        Some(Kind::List(_)) => "a list".to_owned(),
        Some(Kind::Map(_)) => "a map".to_owned(),
    }
}

/// Quotes the beginning of an argument for a message.
fn quoted(bytes: &[u8]) -> String {
    format!("{:?}", shortened(bytes))
}
