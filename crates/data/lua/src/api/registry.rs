//! Lists all functions that scripts can call.

use std::ops::RangeInclusive;

use super::extension::Extension;
use super::pure::PureFunction;
use super::{INTERNAL, Operation, caller, crypto, json, kv, log, sql, status, timers};

/// Returns the lists of operations: this crate's, and then the extension's.
fn groups(extension: &Extension) -> impl Iterator<Item = &'static [Operation]> {
    let modern = [
        kv::OPERATIONS,
        log::OPERATIONS,
        status::OPERATIONS,
        sql::OPERATIONS,
        timers::OPERATIONS,
        super::redis::OPERATIONS,
        caller::OPERATIONS,
    ];
    modern
        .into_iter()
        .chain(extension.operations.iter().copied())
}

/// Returns all operations. The Lua functions refer to operations by their positions in this list.
pub(crate) fn operations(extension: &Extension) -> impl Iterator<Item = &'static Operation> {
    groups(extension).flatten()
}

/// Returns the functions that scripts can call and that check their number of arguments. Each comes
/// with its table, its name, and the allowed numbers of arguments.
pub fn signatures(
    extension: &Extension,
) -> impl Iterator<Item = (Option<&'static str>, &'static str, RangeInclusive<usize>)> {
    let public = operations(extension)
        .filter(|operation| operation.table != Some(INTERNAL))
        .map(|operation| (operation.table, operation.name, operation.arguments.clone()));
    let pure = pure_functions()
        .map(|function| (function.table, function.name, function.arguments.clone()));
    let scripted = extension
        .scripted
        .iter()
        .map(|(name, arguments)| (None, *name, arguments.clone()));

    public.chain(pure).chain(scripted)
}

/// Returns the operation at this position in [`operations`].
pub(super) fn operation(extension: &Extension, mut index: usize) -> Option<&'static Operation> {
    for group in groups(extension) {
        match group.get(index) {
            Some(operation) => return Some(operation),
            None => index = index.checked_sub(group.len())?,
        }
    }
    None
}

/// Returns all functions that do not access keys.
pub(crate) fn pure_functions() -> impl Iterator<Item = &'static PureFunction> {
    json::FUNCTIONS
        .iter()
        .chain(crypto::FUNCTIONS)
        .chain(sql::FUNCTIONS)
}
