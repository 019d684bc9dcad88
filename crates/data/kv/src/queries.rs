//! Describes each query, once.

use cirrus_proto::internal::v1::Query;
use cirrus_proto::internal::v1::query::Kind;
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{CallRequest, SlotRange};

use crate::transactions::Footprint;
use crate::{Right, Scope};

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
}

/// Returns a query's description.
#[inline]
#[deny(clippy::wildcard_enum_match_arm)]
pub fn describe_query(query: &Query) -> QueryDescription<'_> {
    const INTERNAL: Right<'static> = Right::Internal("a query of the cluster itself");
    let (scope, right, source) = match &query.kind {
        Some(Kind::Get(get)) => (
            Scope::Keys(&get.key, &[]),
            Right::ReadKey(&get.key),
            Source::State,
        ),
        Some(Kind::Scan(scan)) => (
            Scope::Slots(scan.slots),
            Right::ReadPrefix(&scan.prefix),
            Source::State,
        ),
        // A call's other keys are checked while it runs.
        Some(Kind::Call(request)) => (
            Scope::Keys(&request.key, &[]),
            Right::Call {
                request,
                read_only: true,
            },
            Source::Procedure(request),
        ),
        Some(Kind::SqlQuery(request)) => {
            let database = request.database.as_ref();
            (
                Scope::Database(database),
                Right::QueryDatabase(database),
                Source::Databases,
            )
        }
        Some(Kind::SqlDescribe(request)) => {
            let database = request.database.as_ref();
            (
                Scope::Database(database),
                Right::ReadDatabase(database),
                Source::Databases,
            )
        }
        Some(Kind::SqlList(list)) => {
            let dbname = list
                .request
                .as_ref()
                .and_then(|request| request.dbname.as_deref());
            (
                Scope::Slots(list.slots),
                Right::ListDatabases(dbname),
                Source::Databases,
            )
        }
        Some(Kind::SqlQueryAll(page)) => {
            let dbname = page.request.as_ref().map(|request| &request.dbname[..]);
            let slots = page.range.as_ref().and_then(|range| range.slots);
            (
                Scope::Slots(slots),
                Right::QueryDatabases(dbname),
                Source::Databases,
            )
        }
        Some(Kind::SqlTryUpgrade(trial)) => (
            Scope::Database(trial.database.as_ref()),
            INTERNAL,
            Source::Databases,
        ),
        Some(Kind::Timers(request)) => (Scope::Slots(request.slots), INTERNAL, Source::State),
        Some(Kind::ScheduleProgress(request)) => {
            (Scope::Slots(request.slots), INTERNAL, Source::State)
        }
        Some(
            Kind::ListLibraries(_)
            | Kind::GetLibrary(_)
            | Kind::ListLibraryVersions(_)
            | Kind::ListSchedules(_)
            | Kind::SqlGetSchema(_)
            | Kind::SqlListSchemas(_)
            | Kind::SqlGetSphivedbSettings(_),
        )
        | None => (Scope::Shard, INTERNAL, Source::State),
    };
    QueryDescription {
        scope,
        right,
        source,
    }
}

/// Returns the slots that a shard must have to answer the query.
pub fn slots_of_query(query: &Query) -> Option<SlotRange> {
    describe_query(query).scope.slots().next()
}

/// Returns what must not be locked when the query reads; `None` if it reads no user's data, or
/// notices locks by itself, as a call does.
pub fn footprint_of_query(query: &Query) -> Option<Footprint> {
    let description = describe_query(query);
    match (&query.kind, description.source, description.scope) {
        (Some(Kind::Scan(scan)), ..) => Some(Footprint::of_scan(
            &scan.start,
            Some(&scan.end[..]).filter(|end| !end.is_empty()),
        )),
        (_, Source::State, Scope::Keys(key, _)) => Some(Footprint::of_key(key)),
        (_, Source::Databases, Scope::Database(named)) => {
            named.map(|database| Footprint::of_key(&key_of_user(&database.user)))
        }
        (_, Source::Databases, _) => Some(Footprint::everything()),
        (_, Source::State | Source::Procedure(_), _) => None,
    }
}
