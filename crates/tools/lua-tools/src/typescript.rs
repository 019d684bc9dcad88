//! Writes the types with which the TypeScript client checks calls of a library's procedures.

mod result_type;

use cirrus_proto::v1::{ParameterType, ProcedureDeclaration, ProcedureParameter, Trigger};

use self::result_type::result_type;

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
    /// If there are none, all functions can be called, with any keys and arguments.
    pub declarations: &'l [ProcedureDeclaration],
}

/// Returns a module with the interface `Procedures`. It leaves out the handlers of timers and
/// messages, which no client may call.
pub fn typescript_types<'l>(libraries: impl IntoIterator<Item = TypedLibrary<'l>>) -> String {
    let mut module = HEAD.to_owned();
    let undeclared = ProcedureDeclaration::default();
    for library in libraries {
        for function in library.functions {
            let declaration = library
                .declarations
                .iter()
                .find(|declaration| declaration.name == *function);
            let declaration = match declaration {
                Some(declaration) => declaration,
                None if library.declarations.is_empty() => &undeclared,
                None => continue,
            };
            let is_handler = declaration.trigger() != Trigger::Unspecified;
            if !is_handler {
                module += &doc_comment(declaration);
                module += &member(&format!("{}.{function}", library.name), declaration);
            }
        }
    }
    module + "}\n"
}

/// Returns the line with a procedure's comment; nothing if its declaration describes nothing.
fn doc_comment(declaration: &ProcedureDeclaration) -> String {
    let mut words: Vec<&str> = declaration.description.split_whitespace().collect();
    if !declaration.returns.is_empty() {
        words.push("Returns");
        words.extend(declaration.returns.split_whitespace());
    }
    if words.is_empty() {
        return String::new();
    }

    // The text must not end the comment.
    let text = words.join(" ").replace("*/", "* /");
    format!("  /** {text} */\n")
}

/// Returns the line that declares a procedure in the interface.
fn member(procedure: &str, declaration: &ProcedureDeclaration) -> String {
    let keys = keys_type(&declaration.keys);
    let arguments = arguments_type(&declaration.parameters);
    let result = result_type(&declaration.returns);
    let read_only = declaration.read_only;
    format!(
        "  {procedure:?}: {{ keys: {keys}; args: {arguments}; result: {result}; readOnly: \
         {read_only} }};\n"
    )
}

/// Returns the tuple type of the declared keys. Without any, a call takes one key or more.
fn keys_type(names: &[String]) -> String {
    if names.is_empty() {
        return "[key: Key, ...moreKeys: Key[]]".to_owned();
    }
    let elements: Vec<String> = names
        .iter()
        .map(|name| format!("{}: Key", label(name)))
        .collect();
    format!("[{}]", elements.join(", "))
}

/// Returns the tuple type of the declared parameters. Without any, a call takes any arguments.
fn arguments_type(parameters: &[ProcedureParameter]) -> String {
    if parameters.is_empty() {
        return "Value[]".to_owned();
    }

    // TypeScript allows no required element after an optional one. So an optional parameter before
    // a required one must be given, if only as null.
    let is_variadic = |parameter: &ProcedureParameter| parameter.name == "...";
    let last_required = parameters
        .iter()
        .rposition(|parameter| !parameter.optional && !is_variadic(parameter));
    let first_omissible = last_required.map_or(0, |index| index + 1);

    let mut elements = Vec::new();
    for (index, parameter) in parameters.iter().enumerate() {
        let name = label(&parameter.name);
        let kind = value_type(parameter.r#type());
        let element = if is_variadic(parameter) {
            format!("...rest: ({kind})[]")
        } else if !parameter.optional {
            format!("{name}: {kind}")
        } else if index >= first_omissible {
            format!("{name}?: {kind} | null")
        } else {
            format!("{name}: {kind} | null")
        };
        elements.push(element);
    }
    format!("[{}]", elements.join(", "))
}

fn value_type(declared: ParameterType) -> &'static str {
    match declared {
        ParameterType::Unspecified | ParameterType::Any => "Value",
        ParameterType::Boolean => "boolean",
        ParameterType::Integer | ParameterType::Number => "number | bigint",
        ParameterType::String => "string | Uint8Array",
        ParameterType::List => "Value[]",
        ParameterType::Map => "{ [name: string]: Value }",
    }
}

/// Turns a name into the label of a tuple's element. Reserved words are allowed there.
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
        let module = typescript_types([
            TypedLibrary {
                name: "plain",
                functions: &functions[..1],
                declarations: &[],
            },
            TypedLibrary {
                name: "bank",
                functions: &functions,
                declarations: &[pay, ring],
            },
        ]);
        let expected = "  \"plain.old\": { keys: [key: Key, ...moreKeys: Key[]]; args: Value[]; result: Value; readOnly: false };
  /** Pays * / a bill. */
  \"bank.pay\": { keys: [from: Key, to: Key]; args: [urgent: boolean | null, cents: number | bigint, tags?: Value[] | null, \
            ...rest: (string | Uint8Array)[]]; result: Value; readOnly: false };\n}\n";
        assert_eq!(module.strip_prefix(HEAD), Some(expected));
    }
}
