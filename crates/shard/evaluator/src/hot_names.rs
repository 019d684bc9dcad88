//! Counts the users and keys that clients' requests name, while `cirrus top` looks. The requests of
//! all protocols come by here, on the node that serves them.

use std::collections::BTreeSet;

use cirrus_diagnosis::{Access, Monitor, visible_user};
use cirrus_kv::{Scope, describe, describe_query, may_write};
use cirrus_proto::Principal;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, RedisExecute};
use cirrus_proto::v1::RedisRoute;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_redis_commands::Kind as RedisKind;
use cirrus_redis_commands::inspection::visit_commands;
use cirrus_sql::text::is_query;

#[cold]
pub(crate) fn count_command(monitor: &Monitor, command: &Command) {
    if matches!(command.principal(), Principal::Cluster) {
        return;
    }

    let access = match &command.kind {
        // It has been counted as a query.
        Some(Kind::ReadCall(_)) => return,
        // A large unit would take too long to parse here, so only its first key counts.
        Some(Kind::Redis(request)) if request.route() != RedisRoute::Large => {
            return count_redis(monitor, request);
        }
        Some(Kind::Redis(request)) if request.request_id.is_none() => Access::Read,
        Some(Kind::Transact(request)) if !may_write(request) => Access::Read,
        Some(Kind::SqlRun(request)) => match &request.action {
            Some(Action::Statement(statement)) if !is_query(&statement.sql) => Access::Write,
            _ => Access::Read,
        },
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

/// One request carries the commands of many connections, so each command counts by itself.
fn count_redis(monitor: &Monitor, request: &RedisExecute) {
    visit_commands(request, |kind, keys| {
        let access = match kind {
            RedisKind::Local | RedisKind::Read => Access::Read,
            RedisKind::Free | RedisKind::Write => Access::Write,
        };
        let scope = match keys {
            [first, more @ ..] => Scope::Keys(first, more),
            [] => Scope::Shard,
        };
        count(monitor, scope, access);
    });
}

/// Counts a request once for each key and user, however often it names them.
pub(crate) fn count(monitor: &Monitor, scope: Scope<'_>, access: Access) {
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
