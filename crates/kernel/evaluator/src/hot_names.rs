//! Counts the users and keys that clients' requests name, while `cirrus top` looks. The requests of
//! all protocols come by here, on the node that serves them.

use std::collections::BTreeSet;

use cirrus_diagnosis::{Access, Monitor, visible_user};
use cirrus_kv::{Scope, describe, describe_query, may_write};
use cirrus_proto::Principal;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query};

use crate::features::Attachments;

#[cold]
pub(crate) fn count_command(monitor: &Monitor, attachments: &Attachments, command: &Command) {
    if matches!(command.principal(), Principal::Cluster) {
        return;
    }
    for feature in &attachments.features {
        if feature.count_for_top(monitor, command) {
            return;
        }
    }

    let access = match &command.kind {
        // It has been counted as a query.
        Some(Kind::ReadCall(_)) => return,
        Some(Kind::Transact(request)) if !may_write(request) => Access::Read,
        _ => Access::Write,
    };
    count(monitor, describe(command).scope(), access);
}

#[cold]
pub(crate) fn count_query(monitor: &Monitor, query: &Query) {
    if matches!(query.principal(), Principal::Client(_)) {
        count(monitor, describe_query(query).scope, Access::Read);
    }
}

/// Counts a request once for each key and user, however often it names them.
pub fn count(monitor: &Monitor, scope: Scope<'_>, access: Access) {
    let keys: BTreeSet<&[u8]> = scope.keys().map(|key| &key[..]).collect();
    let mut users: BTreeSet<&[u8]> = keys.iter().copied().filter_map(visible_user).collect();
    users.extend(scope.databases().map(|database| &database.user[..]));

    monitor.record(|tally| {
        tally.requests += 1;
        for key in &keys {
            tally.add_key(key, access);
        }
        for user in &users {
            tally.add_user(user, access);
        }
    });
}
