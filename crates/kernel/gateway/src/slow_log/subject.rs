//! Describes a request for the log, without its keys and values. However large the request is, the
//! description is short.

use bytes::Bytes;
use cirrus_diagnosis::{HandlerRun, short_name};
use cirrus_kv::{Scope, describe, describe_query};
use cirrus_proto::internal::v1::{Command, Query, command, query};
use cirrus_proto::v1::{SqlDatabase, SqlStatement};

/// Of a request's statements or Redis commands, only this many are shown.
const ITEMS_MAX: usize = 5;

/// What a request asks for.
#[derive(Clone, Copy)]
pub enum Subject<'r> {
    /// A request that may write.
    Command(&'r Command),
    /// A read.
    Query(&'r Query),
    /// A call by a timer, a message or a schedule.
    Handler(&'r HandlerRun<'r>),
    /// A read of one key.
    Key(&'r Bytes),
    /// Work on one database, or on many, with the statements that it has.
    Sql(Option<&'r SqlDatabase>, &'r [SqlStatement]),
}

/// Adds what only a feature can say about a request.
pub type Describer = fn(Subject<'_>, &mut Details);

/// The fields of a line that depend on its subject.
#[derive(Default)]
pub struct Details {
    pub(super) user: Option<String>,
    pub(super) slot: Option<u32>,
    pub(super) dbname: Option<String>,
    pub(super) procedure: Option<String>,
    /// The names of a protocol's commands.
    pub command: Option<String>,
    /// The statements, without their values.
    pub sql: Option<String>,
}

impl Subject<'_> {
    pub(super) fn details(self) -> Details {
        match self {
            Subject::Command(command) => of_command(command),
            Subject::Query(query) => of_query(query),
            Subject::Handler(run) => Details {
                procedure: Some(shortened(run.procedure.as_bytes())),
                ..of_scope(Scope::Keys(run.key, &[]))
            },
            Subject::Key(key) => of_scope(Scope::Keys(key, &[])),
            Subject::Sql(database, _) => of_scope(Scope::Database(database)),
        }
    }
}

fn of_scope(scope: Scope<'_>) -> Details {
    let user = scope.user();
    // A key without a hash tag is its own user, and may be a secret, such as a session's id.
    let is_whole_key = scope
        .keys()
        .next()
        .is_some_and(|key| key.len() == user.len());
    let has_user = !user.is_empty() && !is_whole_key;
    let database = scope.databases().next();
    Details {
        user: has_user.then(|| shortened(user)),
        slot: scope.slots().next().map(|slots| slots.first),
        dbname: database.map(|database| shortened(database.dbname.as_bytes())),
        ..Details::default()
    }
}

fn of_command(command: &Command) -> Details {
    let mut details = of_scope(describe(command).scope());
    match &command.kind {
        Some(command::Kind::Call(call)) => {
            details.procedure = Some(shortened(call.procedure.as_bytes()));
        }
        Some(command::Kind::ChangeItem(change)) => {
            let mode = change.mode().as_str_name();
            details.command = Some(mode.trim_start_matches("ITEM_MODE_").to_owned());
        }
        _ => {}
    }
    details
}

fn of_query(query: &Query) -> Details {
    let mut details = of_scope(describe_query(query).scope);
    match &query.kind {
        Some(query::Kind::Call(call)) => {
            details.procedure = Some(shortened(call.procedure.as_bytes()));
        }
        Some(query::Kind::Scan(scan)) => {
            details.user = of_scope(Scope::Keys(&scan.prefix, &[])).user;
        }
        _ => {}
    }
    details
}

/// Joins the first items. Returns `None` if there are none.
pub fn listed(mut items: impl Iterator<Item = String>) -> Option<String> {
    let mut shown: Vec<String> = items.by_ref().take(ITEMS_MAX).collect();
    if items.next().is_some() {
        shown.push("…".to_owned());
    }
    (!shown.is_empty()).then(|| shown.join("; "))
}

/// Does not escape the name, since the log does that.
fn shortened(name: &[u8]) -> String {
    String::from_utf8_lossy(&short_name(name)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hash_tag_of_a_key_is_named() {
        let user_of = |key: &'static str| Subject::Key(&Bytes::from(key)).details().user;
        assert_eq!(user_of("{ada}:secret").as_deref(), Some("ada"));
        assert_eq!(user_of("{o'hara}:secret").as_deref(), Some("o'hara"));
        assert_eq!(user_of("session:secret"), None);
    }
}
