//! A live query that has been validated.

use cirrus_auth::needs::{self, Check};
use cirrus_gateway::{ResultFormat, Shards};
use cirrus_kv::describe_query;
use cirrus_proto::internal::v1::{Caller, Command, Query, ReadSet, command, query};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{CallRequest, LiveQuery, ReadConsistency, SqlQueryRequest, live_query};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Suspect};
use cirrus_sql_evaluator::database_id;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

/// Equal for equal definitions. It is a hash, so that a query is in memory only once.
pub(crate) type Key = [u8; 32];

/// What a runner reads. Subscribers with equal definitions share a runner.
pub(crate) struct Definition {
    /// Never runs as it is: [`Definition::routed`] puts it in a caller's name. It only has a
    /// caller of its own if it is private.
    query: Query,
    /// The results of SQL are always typed.
    pub(crate) format: ResultFormat,
}

impl Definition {
    pub(crate) fn new(
        live: &LiveQuery,
        shards: &Shards,
        limits: &SqlLimits,
    ) -> Result<Definition, Failure> {
        let mut format = ResultFormat::Typed;
        let kind = match &live.query {
            Some(live_query::Query::Sql(request)) => validate_sql(request, shards, limits)?,
            Some(live_query::Query::Call(request)) => {
                format = ResultFormat::of(request)?;
                validate_call(request, format, shards)?
            }
            None => {
                return Err(Failure::invalid_field(
                    "query",
                    "must be set to either a SQL query (sql) or a procedure call (call)",
                ));
            }
        };
        let mut query = Query::own(kind, ReadConsistency::Linearizable);
        query.reports_reads = true;

        // Decoded anew, since slices of the request would keep all its other queries in memory.
        let query = Query::decode(&query.encode_to_vec()[..]).map_err(Failure::internal)?;
        Ok(Definition { query, format })
    }

    /// Returns the same query for one caller alone. Only equal credentials share its runner.
    pub(crate) fn private_to(&self, caller: &Caller) -> Definition {
        let query = self.query.clone().with_principal(Principal::Client(caller));
        Definition {
            query,
            format: self.format,
        }
    }

    /// Returns the caller of all its subscribers, if the query is private. Only then may its result
    /// depend on the caller.
    pub(crate) fn private_caller(&self) -> Option<&Caller> {
        match self.query.principal() {
            Principal::Client(caller) => Some(caller),
            Principal::Cluster => None,
        }
    }

    pub(crate) fn key(&self) -> Key {
        let mut encoded = self.query.encode_to_vec();
        encoded.push(self.format as u8);
        Sha256::digest(&encoded).into()
    }

    /// Returns the user who pays for the runs.
    pub(crate) fn payer(&self) -> &[u8] {
        self.query.principal().payer(self.user())
    }

    /// Returns the user of the query's key or database.
    fn user(&self) -> &[u8] {
        describe_query(&self.query).scope.user()
    }

    /// Names the rights that a subscriber needs.
    pub(crate) fn needs(&self, check: Check<'_>) -> Result<(), Failure> {
        needs::of_query(&self.query, check)
    }

    /// Describes a run in a caller's name, for the quarantine.
    pub(crate) fn suspect<'a>(&'a self, caller: &'a Caller) -> Suspect<'a> {
        let code = match &self.query.kind {
            Some(query::Kind::Call(request)) => Code::Call(request),
            Some(query::Kind::SqlQuery(request)) => Code::Sql(&request.statements),
            _ => unreachable!("a live query is a call or SQL"),
        };
        Suspect {
            code,
            principal: Principal::Client(caller),
            user: self.user(),
        }
    }

    pub(crate) fn call(&self) -> Option<&CallRequest> {
        if let Some(query::Kind::Call(request)) = &self.query.kind {
            Some(request)
        } else {
            None
        }
    }

    /// Returns the query in a caller's name, and its shard.
    pub(crate) fn routed(&self, caller: &Caller, shards: &Shards) -> Result<(Query, u32), Failure> {
        let shard_id = match self.call() {
            Some(request) => shards.router().shard_of(&request.key)?,
            None => shards.router().shard_of_user(self.user())?,
        };
        let query = self.query.clone().with_principal(Principal::Client(caller));
        Ok((query, shard_id))
    }

    /// Returns what the first run will probably read. For SQL, that is certain.
    pub(crate) fn expected_reads(&self) -> ReadSet {
        let mut reads = ReadSet::default();
        match &self.query.kind {
            Some(query::Kind::SqlQuery(request)) => {
                reads.databases = request.database.iter().cloned().collect();
            }
            Some(query::Kind::Call(request)) => reads.keys = vec![request.key.clone()],
            _ => {}
        }
        reads
    }
}

/// Validates live SQL, and returns the query for its shard.
fn validate_sql(
    request: &SqlQueryRequest,
    shards: &Shards,
    limits: &SqlLimits,
) -> Result<query::Kind, Failure> {
    if request.consistency != ReadConsistency::Unspecified as i32 {
        return Err(forbidden_field("consistency"));
    }
    cirrus_kv::statements(&request.statements, &shards.limits())?;
    let database = cirrus_kv::named_database(request.database.as_ref())?;
    database_id(database).check(limits)?;

    Ok(query::Kind::SqlQuery(request.clone()))
}

/// Validates a live call, and returns the query for its shard.
fn validate_call(
    request: &CallRequest,
    format: ResultFormat,
    shards: &Shards,
) -> Result<query::Kind, Failure> {
    let has_consistency = request.consistency != ReadConsistency::Unspecified as i32;
    let forbidden_fields = [
        ("consistency", has_consistency),
        ("request_id", request.request_id.is_some()),
        ("eval", request.eval.is_some()),
        ("dry_run", request.dry_run),
        ("trace", request.trace),
        ("failure_in_response", request.failure_in_response),
    ];
    for (field, is_set) in forbidden_fields {
        if is_set {
            return Err(forbidden_field(field));
        }
    }

    let command = Command::own(command::Kind::Call(request.clone()));
    cirrus_kv::validate(&command, &shards.limits())?;

    let mut for_shard = request.clone();
    format.rewrite_request(&mut for_shard);
    // A procedure that fails has read something, too, and may succeed once that changes.
    for_shard.failure_in_response = true;
    Ok(query::Kind::Call(for_shard))
}

fn forbidden_field(field: &'static str) -> Failure {
    Failure::invalid_field(field, "must not be set in a live query")
}
