//! Lists all functions that scripts can call.

use std::ops::RangeInclusive;

use super::extension::Extension;
use super::pure::PureFunction;
use super::{INTERNAL, Operation, caller, crypto, json, kv, log, sql, status};

/// This crate's lists of operations.
const OWN_GROUPS: &[&[Operation]] = &[
    kv::OPERATIONS,
    log::OPERATIONS,
    status::OPERATIONS,
    sql::OPERATIONS,
    caller::OPERATIONS,
];

/// Returns this crate's operations, and then those of the extensions. The Lua functions refer to
/// operations by their positions in this list.
pub(crate) fn operations(extensions: &[&Extension]) -> impl Iterator<Item = &'static Operation> {
    let added = extensions.iter().flat_map(|extension| extension.operations);
    OWN_GROUPS.iter().chain(added).copied().flatten()
}

/// Returns the functions that scripts can call and that check their number of arguments. Each comes
/// with its table, its name, and the allowed numbers of arguments.
pub fn signatures(
    extensions: &[&Extension],
) -> impl Iterator<Item = (Option<&'static str>, &'static str, RangeInclusive<usize>)> {
    let public = operations(extensions)
        .filter(|operation| operation.table != Some(INTERNAL))
        .map(|operation| (operation.table, operation.name, operation.arguments.clone()));
    let pure = pure_functions()
        .map(|function| (function.table, function.name, function.arguments.clone()));
    let scripted = extensions
        .iter()
        .flat_map(|extension| extension.scripted)
        .map(|(name, arguments)| (None, *name, arguments.clone()));

    public.chain(pure).chain(scripted)
}

/// Returns all functions that do not access keys.
pub(crate) fn pure_functions() -> impl Iterator<Item = &'static PureFunction> {
    json::FUNCTIONS
        .iter()
        .chain(crypto::FUNCTIONS)
        .chain(sql::FUNCTIONS)
}
