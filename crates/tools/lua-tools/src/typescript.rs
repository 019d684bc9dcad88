//! Writes the types with which the TypeScript client checks calls of a library's procedures.

use std::fmt::Write as _;

use cirrus_proto::v1::{ParameterType, ProcedureDeclaration, ProcedureParameter, Trigger};

const HEAD: &str =
    "// Written by `cirrus proc types --typescript`. Use it as `new Cirrus<Procedures>(…)`.
import type { Key, Value } from \"cirrus-db\";

export interface Procedures {
";

/// A library, with all functions that it exports, and the declarations of some.
#[derive(Clone, Copy, Debug)]
pub struct TypedLibrary<'l> {
    /// Its name.
    pub name: &'l str,
    /// The names of its functions.
    pub functions: &'l [String],
    /// A function without one takes any keys and arguments.
    pub declarations: &'l [ProcedureDeclaration],
}

/// Returns a module with the interface `Procedures`. It leaves out the handlers of timers and
/// messages, which no client may call.
pub fn typescript_types<'l>(libraries: impl IntoIterator<Item = TypedLibrary<'l>>) -> String {
    let mut module = HEAD.to_owned();
    let undeclared = ProcedureDeclaration::default();
    for TypedLibrary {
        name,
        functions,
        declarations,
    } in libraries
    {
        for function in functions {
            let declared = declarations
                .iter()
                .find(|declared| declared.name == *function)
                .unwrap_or(&undeclared);
            if declared.trigger() == Trigger::Unspecified {
                module += &entry(&format!("{name}.{function}"), declared);
            }
        }
    }
    module + "}\n"
}

fn entry(procedure: &str, declared: &ProcedureDeclaration) -> String {
    let mut text = String::new();
    let returns = (!declared.returns.is_empty()).then(|| format!("Returns {}", declared.returns));
    let comment = [declared.description.clone(), returns.unwrap_or_default()].join(" ");
    if !comment.trim().is_empty() {
        let words: Vec<&str> = comment.split_whitespace().collect();
        let _ = writeln!(text, "  /** {} */", words.join(" ").replace("*/", "* /"));
    }
    let keys = match &declared.keys[..] {
        [] => "[key: Key, ...moreKeys: Key[]]".to_owned(),
        keys => format!(
            "[{}]",
            keys.iter()
                .map(|key| format!("{}: Key", label(key)))
                .collect::<Vec<_>>()
                .join(", ")
        ),
    };
    let procedure = format!("{procedure:?}");
    let args = arguments(&declared.parameters);
    let read_only = declared.read_only;
    text + &format!(
        "  {procedure}: {{ keys: {keys}; args: {args}; result: Value; readOnly: {read_only} }};\n"
    )
}

fn arguments(parameters: &[ProcedureParameter]) -> String {
    let is_rest = |parameter: &ProcedureParameter| parameter.name == "...";
    // TypeScript allows no required element after an optional one.
    let required = parameters
        .iter()
        .rposition(|parameter| !parameter.optional && !is_rest(parameter));
    let element = |(place, parameter): (usize, &ProcedureParameter)| {
        let kind = match parameter.r#type() {
            ParameterType::Unspecified | ParameterType::Any => "Value",
            ParameterType::Boolean => "boolean",
            ParameterType::Integer | ParameterType::Number => "number | bigint",
            ParameterType::String => "string | Uint8Array",
            ParameterType::List => "Value[]",
            ParameterType::Map => "{ [name: string]: Value }",
        };
        match (label(&parameter.name), parameter.optional) {
            _ if is_rest(parameter) => format!("...rest: ({kind})[]"),
            (name, true) if Some(place) > required => format!("{name}?: {kind} | null"),
            (name, true) => format!("{name}: {kind} | null"),
            (name, false) => format!("{name}: {kind}"),
        }
    };
    match parameters {
        [] => "Value[]".to_owned(),
        _ => format!(
            "[{}]",
            parameters
                .iter()
                .enumerate()
                .map(element)
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

/// A tuple's labels may be any names, even reserved words.
fn label(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declarations_become_tuples_and_handlers_are_left_out() {
        let parameter = |name: &str, kind: ParameterType, optional| ProcedureParameter {
            name: name.to_owned(),
            r#type: kind.into(),
            optional,
            ..ProcedureParameter::default()
        };
        let pay = ProcedureDeclaration {
            name: "pay".to_owned(),
            description: "Pays */ a\nbill.".to_owned(),
            keys: vec!["from".to_owned(), "to".to_owned()],
            parameters: vec![
                parameter("urgent", ParameterType::Boolean, true),
                parameter("cents", ParameterType::Integer, false),
                parameter("tags", ParameterType::List, true),
                parameter("...", ParameterType::String, false),
            ],
            ..ProcedureDeclaration::default()
        };
        let ring = ProcedureDeclaration {
            name: "ring".to_owned(),
            trigger: Trigger::Timer.into(),
            ..Default::default()
        };
        let functions = ["old", "pay", "ring"].map(str::to_owned);
        let module = typescript_types([TypedLibrary {
            name: "bank",
            functions: &functions,
            declarations: &[pay, ring],
        }]);
        let expected = "  \"bank.old\": { keys: [key: Key, ...moreKeys: Key[]]; args: Value[]; result: Value; readOnly: false };
  /** Pays * / a bill. */
  \"bank.pay\": { keys: [from: Key, to: Key]; args: [urgent: boolean | null, cents: number | bigint, tags?: Value[] | null, \
            ...rest: (string | Uint8Array)[]]; result: Value; readOnly: false };\n}\n";
        assert_eq!(module.strip_prefix(HEAD), Some(expected));
    }
}
