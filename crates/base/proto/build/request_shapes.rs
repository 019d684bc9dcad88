//! Generates the tables with which `src/request_shape.rs` counts the elements of a request. They
//! list each request message's repeated fields, at any depth, and how much memory one element
//! takes.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

use crate::rust_path;

/// Messages in which all repeated fields are operations or comparisons. `limits.operations` limits
/// their total number.
const OF_OPERATIONS: [&str; 2] = ["cirrus.v1.BatchRequest", "cirrus.v1.TransactRequest"];

/// Nodes send this message to each other without gRPC, so no service has a method for it.
const LINK_MESSAGE: &str = "cirrus.internal.v1.LinkMessage";

/// Generates Rust code: a `static` for each message with repeated fields, and an implementation of
/// `Shaped` for each message that an rpc takes or returns.
pub(crate) fn generate(pool: &DescriptorPool) -> Result<String, Box<dyn std::error::Error>> {
    let methods = || {
        pool.services()
            .flat_map(|service| service.methods().collect::<Vec<_>>())
    };
    let link_message = pool
        .get_message_by_name(LINK_MESSAGE)
        .ok_or("there is no LinkMessage")?;
    let taken = || {
        methods()
            .map(|method| method.input())
            .chain([link_message.clone()])
    };
    let requests: BTreeSet<String> = taken()
        .map(|message| message.full_name().to_owned())
        .collect();
    let answers = methods()
        .map(|method| method.output().full_name().to_owned())
        .collect();
    let sent = within(taken().collect());
    let shaped: BTreeSet<String> = with_elements(pool).intersection(&sent).cloned().collect();
    let mut code = String::new();
    for message in pool
        .all_messages()
        .filter(|message| shaped.contains(message.full_name()))
    {
        writeln!(
            code,
            "static {}: Shape = Shape {{ fields: &[",
            constant(&message)
        )?;
        for field in message
            .fields()
            .filter(|field| leads_to_elements(field, &shaped))
        {
            let inner = match field.kind() {
                Kind::Message(inner) if shaped.contains(inner.full_name()) => {
                    format!("Some(&{})", constant(&inner))
                }
                _ => "None".to_owned(),
            };
            let element_bytes = element_bytes(&field)?;
            let name = field.name();
            let number = field.number();
            let operations = field.is_list() && OF_OPERATIONS.contains(&message.full_name());
            writeln!(
                code,
                "Field {{ name: {name:?}, number: {number}, element_bytes: {element_bytes},"
            )?;
            writeln!(code, "operations: {operations}, inner: {inner} }},")?;
        }
        writeln!(code, "] }};")?;
    }
    for name in requests.union(&answers) {
        let message = pool
            .get_message_by_name(name)
            .ok_or_else(|| format!("{name} is not there"))?;
        let shape = match requests.contains(name) && shaped.contains(name) {
            true => format!("Some(&{})", constant(&message)),
            false => "None".to_owned(),
        };
        let path = rust_path(&message)?;
        writeln!(
            code,
            "impl Shaped for {path} {{ const REQUEST: Option<&'static Shape> = {shape}; }}"
        )?;
    }
    Ok(code)
}

/// Returns the full names of messages that contain repeated fields, at any depth.
fn with_elements(pool: &DescriptorPool) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    loop {
        let before = found.len();
        for message in pool.all_messages() {
            if message
                .fields()
                .any(|field| leads_to_elements(&field, &found))
            {
                found.insert(message.full_name().to_owned());
            }
        }
        if found.len() == before {
            return found;
        }
    }
}

/// Returns the full names of these messages, and of all messages that they may contain.
fn within(mut messages: Vec<MessageDescriptor>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    while let Some(message) = messages.pop() {
        if found.insert(message.full_name().to_owned()) {
            messages.extend(
                message
                    .fields()
                    .filter_map(|field| field.kind().as_message().cloned()),
            );
        }
    }
    found
}

/// Whether a field repeats or contains repeated fields. Ignores repeated numbers, since they take
/// at most eight times as much space in memory as in the encoded message.
fn leads_to_elements(field: &FieldDescriptor, found: &BTreeSet<String>) -> bool {
    match field.kind() {
        Kind::Message(inner) => {
            field.is_list() || field.is_map() || found.contains(inner.full_name())
        }
        Kind::String | Kind::Bytes => field.is_list(),
        _ => false,
    }
}

fn element_bytes(field: &FieldDescriptor) -> Result<String, Box<dyn std::error::Error>> {
    Ok(match field.kind() {
        _ if field.is_map() => "2 * size_of::<String>()".to_owned(),
        _ if !field.is_list() => "0".to_owned(),
        Kind::Message(inner) => format!("size_of::<{}>()", rust_path(&inner)?),
        Kind::Bytes => "size_of::<bytes::Bytes>()".to_owned(),
        _ => "size_of::<String>()".to_owned(),
    })
}

fn constant(message: &MessageDescriptor) -> String {
    message.full_name().replace('.', "_").to_ascii_uppercase()
}
