//! Describes each query, once.

use cirrus_proto::internal::v1::query::Kind;
use cirrus_proto::internal::v1::{CountKeys, Fetch, Query, Validate};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{CallRequest, SlotRange};

use crate::transactions::Footprint;
use crate::{Right, Scope, key_counts};

/// What a client would need to send a query of the nodes.
const INTERNAL: Right<'static> = Right::Internal("a query of the cluster itself");

/// Everything that a node must know about a query, apart from how to answer it.
#[derive(Clone, Copy, Debug)]
pub struct QueryDescription<'q> {
    /// What it names.
    pub scope: Scope<'q>,
    /// What a client needs to send it.
    pub right: Right<'q>,
    /// What answers it.
    pub source: Source<'q>,
}

/// What answers a query.
#[derive(Clone, Copy, Debug)]
pub enum Source<'q> {
    /// The shard's tables themselves.
    State,
    /// A read-only procedure.
    Procedure(&'q CallRequest),
    /// SQLite.
    Databases,
    /// The shard's tables, as they are stored, for a read in another shard.
    Fetch(&'q Fetch),
    /// The shard's log, which tells such a read whether its data has changed.
    Log(&'q Validate),
    /// The counts of keys that the leader keeps.
    KeyCounts(&'q CountKeys),
}

/// Returns a query's description.
#[inline]
#[deny(clippy::wildcard_enum_match_arm)]
pub fn describe_query(query: &Query) -> QueryDescription<'_> {
    match &query.kind {
        Some(Kind::Get(get)) => QueryDescription {
            scope: Scope::Keys(&get.key, &[]),
            right: Right::ReadKey(&get.key),
            source: Source::State,
        },
        Some(Kind::Scan(scan)) => QueryDescription {
            scope: Scope::Slots(scan.slots),
            right: Right::ReadPrefix(&scan.prefix),
            source: Source::State,
        },
        Some(Kind::CountKeys(count)) => QueryDescription {
            scope: Scope::Slots(count.slots),
            right: Right::ReadPrefix(&count.prefix),
            source: Source::KeyCounts(count),
        },
        Some(Kind::ListUsers(list)) => QueryDescription {
            scope: Scope::Slots(list.slots),
            right: Right::ListUsers,
            source: Source::State,
        },
        // A call's other keys are checked while it runs.
        Some(Kind::Call(request)) => QueryDescription {
            scope: Scope::Keys(&request.key, &[]),
            right: Right::Call {
                request,
                read_only: true,
            },
            source: Source::Procedure(request),
        },

        Some(Kind::SqlQuery(request)) => {
            let database = request.database.as_ref();
            of_databases(Scope::Database(database), Right::QueryDatabase(database))
        }
        Some(Kind::SqlDescribe(request)) => {
            let database = request.database.as_ref();
            of_databases(Scope::Database(database), Right::ReadDatabase(database))
        }
        Some(Kind::SqlList(list)) => {
            let request = list.request.as_ref();
            let dbname = request.and_then(|request| request.dbname.as_deref());
            of_databases(Scope::Slots(list.slots), Right::ListDatabases(dbname))
        }
        Some(Kind::SqlQueryAll(page)) => {
            let dbname = page.request.as_ref().map(|request| &request.dbname[..]);
            let slots = page.range.as_ref().and_then(|range| range.slots);
            of_databases(Scope::Slots(slots), Right::QueryDatabases(dbname))
        }
        Some(Kind::SqlTryUpgrade(trial)) => {
            of_databases(Scope::Database(trial.database.as_ref()), INTERNAL)
        }

        Some(Kind::Fetch(fetch)) => QueryDescription {
            source: Source::Fetch(fetch),
            ..internal(Scope::Slots(fetch.slots))
        },
        Some(Kind::Validate(validate)) => QueryDescription {
            source: Source::Log(validate),
            ..internal(Scope::Slots(validate.slots))
        },

        Some(Kind::Timers(request)) => internal(Scope::Slots(request.slots)),
        Some(Kind::ScheduleProgress(request)) => internal(Scope::Slots(request.slots)),
        Some(
            Kind::ListLibraries(_)
            | Kind::GetLibrary(_)
            | Kind::ListLibraryVersions(_)
            | Kind::ListSchedules(_)
            | Kind::TimerPauses(_)
            | Kind::TimerJobs(_)
            | Kind::UserRestores(_)
            | Kind::Backfills(_)
            | Kind::SqlGetSchema(_)
            | Kind::SqlListSchemas(_)
            | Kind::SqlGetSphivedbSettings(_),
        )
        | None => internal(Scope::Shard),
    }
}

/// Describes a query that SQLite answers.
#[inline]
fn of_databases<'q>(scope: Scope<'q>, right: Right<'q>) -> QueryDescription<'q> {
    QueryDescription {
        scope,
        right,
        source: Source::Databases,
    }
}

/// Describes a query of the shard's tables that only nodes send.
#[inline]
fn internal(scope: Scope<'_>) -> QueryDescription<'_> {
    QueryDescription {
        scope,
        right: INTERNAL,
        source: Source::State,
    }
}

/// Returns the slots that a shard must have to answer the query.
pub fn slots_of_query(query: &Query) -> Option<SlotRange> {
    describe_query(query).scope.slots().next()
}

/// Returns what must not be locked when the query reads; `None` if it reads no user's data, or
/// notices locks by itself, as a call does.
pub fn footprint_of_query(query: &Query) -> Option<Footprint> {
    if let Some(Kind::Scan(scan)) = &query.kind {
        if !scan.user.is_empty() {
            return Some(Footprint::of_key(&scan.user));
        }
        // An empty end stands for no end.
        let end = (!scan.end.is_empty()).then_some(&scan.end[..]);
        return Some(Footprint::of_scan(&scan.start, end));
    }

    if matches!(query.kind, Some(Kind::ListUsers(_))) {
        return Some(Footprint::everything());
    }

    // A batch may have delivered messages that only its unlock will delete.
    if let Some(Kind::Timers(list)) = &query.kind {
        return Some(match &list.request {
            Some(request) if !request.user.is_empty() => Footprint::of_key(&request.user),
            _ => Footprint::everything(),
        });
    }

    let description = describe_query(query);
    match (description.source, description.scope) {
        (Source::State, Scope::Keys(key, _)) => Some(Footprint::of_key(key)),
        (Source::Databases, Scope::Database(database)) => {
            let user_key = key_of_user(&database?.user);
            Some(Footprint::of_key(&user_key))
        }
        (Source::Databases, _) => Some(Footprint::everything()),
        (Source::Fetch(fetch), _) => Some(Footprint::of_reads(&fetch.reads)),
        (Source::Log(validate), _) => Some(Footprint {
            users: validate.users.iter().cloned().collect(),
            has_range: !validate.ranges.is_empty(),
        }),
        (Source::KeyCounts(count), _) => {
            let end = key_counts::end_of(&count.prefix);
            Some(Footprint::of_scan(&count.prefix, end.as_deref()))
        }
        (Source::State | Source::Procedure(_), _) => None,
    }
}
