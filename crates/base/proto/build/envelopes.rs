//! Generates the conversions that `src/envelopes.rs` describes.

use std::error::Error;
use std::fmt::Write as _;

use heck::{ToSnakeCase as _, ToUpperCamelCase as _};
use protox::prost_reflect::{DescriptorPool, Kind};

use crate::{BOXED, rust_path};

/// Several requests have this empty message, so it does not determine its variant.
const DONE: &str = "crate::internal::v1::Done";

/// A variant of an envelope's `kind`. All names are paths in Rust.
struct Variant {
    enumeration: String,
    path: String,
    message: String,
    is_boxed: bool,
}

/// Generates the conversions, and the macro `with_commands`.
pub(crate) fn generate(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut code = String::new();
    let mut commands = String::new();
    for envelope in ["Command", "Query"] {
        for variant in variants(pool, envelope)? {
            if variant.message == DONE {
                continue;
            }
            code += &wrapping(&variant);
            if envelope == "Command" {
                write!(commands, "${} => ${},", variant.path, variant.message)?;
            }
        }
    }
    for envelope in ["Reply", "QueryResult", "ExecuteResponse"] {
        code.extend(variants(pool, envelope)?.iter().map(unwrapping));
    }

    writeln!(
        code,
        "/// Calls a macro with `variant => message,` for each command whose message is not `Done`.
        #[macro_export]
        macro_rules! with_commands {{
            ($callback:ident) => {{ $callback!({commands}) }};
        }}"
    )?;
    Ok(code)
}

fn variants(pool: &DescriptorPool, envelope: &str) -> Result<Vec<Variant>, Box<dyn Error>> {
    let oneof = pool
        .get_message_by_name(&format!("cirrus.internal.v1.{envelope}"))
        .and_then(|message| message.oneofs().next())
        .ok_or(format!("{envelope} must be a message with a oneof"))?;
    let enumeration = format!("crate::internal::v1::{}::Kind", envelope.to_snake_case());

    let mut variants = Vec::new();
    for field in oneof.fields() {
        let name = format!("{envelope}.kind.{}", field.name());
        let Kind::Message(message) = field.kind() else {
            return Err(format!("{name} must be a message").into());
        };
        variants.push(Variant {
            enumeration: enumeration.clone(),
            path: format!("{enumeration}::{}", field.name().to_upper_camel_case()),
            message: rust_path(&message)?,
            is_boxed: BOXED.contains(&name.as_str()),
        });
    }
    Ok(variants)
}

fn wrapping(variant: &Variant) -> String {
    let Variant {
        enumeration,
        path,
        message,
        is_boxed,
    } = variant;
    let value = if *is_boxed {
        "Box::new(message)"
    } else {
        "message"
    };
    format!(
        "impl From<{message}> for {enumeration} {{
            #[inline]
            fn from(message: {message}) -> Self {{
                {path}({value})
            }}
        }}\n"
    )
}

fn unwrapping(variant: &Variant) -> String {
    let message = &variant.message;
    if !variant.is_boxed {
        return unwrapping_to(message, "message", variant);
    }
    unwrapping_to(message, "*message", variant)
        + &unwrapping_to(&format!("Box<{message}>"), "message", variant)
}

/// Generates the conversion to the type `target`. `value` makes that from the variant's `message`.
fn unwrapping_to(target: &str, value: &str, variant: &Variant) -> String {
    let Variant {
        enumeration, path, ..
    } = variant;
    let otherwise = if enumeration.ends_with("::reply::Kind") {
        "other => Err(unexpected_reply(other))"
    } else {
        "_ => Err(mismatched_reply())"
    };
    format!(
        "impl TryFrom<Option<{enumeration}>> for {target} {{
            type Error = Failure;

            #[inline]
            fn try_from(kind: Option<{enumeration}>) -> Result<Self, Failure> {{
                match kind {{
                    Some({path}(message)) => Ok({value}),
                    {otherwise},
                }}
            }}
        }}\n"
    )
}
