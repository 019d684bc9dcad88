//! A live query that has been validated.

use cirrus_auth::needs::{self, Check};
use cirrus_evaluator::databases::database_id;
use cirrus_kv::describe_query;
use cirrus_proto::internal::v1::{Caller, Command, Query, ReadSet, command, query};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{CallRequest, LiveQuery, ReadConsistency, live_query};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Suspect};
use prost::Message as _;

use crate::shards::Shards;

/// What a runner reads. Subscribers with equal definitions share a runner.
pub(super) struct Definition {
    /// Never runs as it is: [`Definition::routed`] puts it in a caller's name.
    query: Query,
}

impl Definition {
    pub(super) fn new(
        live: &LiveQuery,
        shards: &Shards,
        limits: &SqlLimits,
    ) -> Result<Definition, Failure> {
        let refused = |field| {
            Err(Failure::invalid_field(
                field,
                "must not be set in a live query",
            ))
        };
        let kind = match &live.query {
            None => return Err(Failure::invalid_field("query", "must be sql or call")),
            Some(live_query::Query::Sql(request)) if request.consistency != 0 => {
                return refused("consistency");
            }
            Some(live_query::Query::Sql(request)) => {
                cirrus_kv::statements(&request.statements, &shards.limits())?;
                database_id(cirrus_kv::named_database(request.database.as_ref())?).check(limits)?;
                query::Kind::SqlQuery(request.clone())
            }
            Some(live_query::Query::Call(request)) => {
                let others = [
                    ("consistency", request.consistency != 0),
                    ("request_id", request.request_id.is_some()),
                    ("dry_run", request.dry_run),
                    ("trace", request.trace),
                    ("failure_in_response", request.failure_in_response),
                ];
                if let Some((field, _)) = others.into_iter().find(|(_, is_set)| *is_set) {
                    return refused(field);
                }
                cirrus_kv::validate(
                    &Command::own(command::Kind::Call(request.clone())),
                    &shards.limits(),
                )?;
                // A procedure that fails has read something, too, and may succeed once that
                // changes.
                query::Kind::Call(CallRequest {
                    failure_in_response: true,
                    ..request.clone()
                })
            }
        };
        let mut query = Query::own(kind, ReadConsistency::Linearizable);
        query.reports_reads = true;
        // Decoded anew, since slices of the request would keep all its other queries in memory.
        Ok(Definition {
            query: Query::decode(&query.encode_to_vec()[..]).map_err(Failure::internal)?,
        })
    }

    /// Returns bytes that are equal for equal definitions.
    pub(super) fn key(&self) -> Vec<u8> {
        self.query.encode_to_vec()
    }

    /// Returns the user who pays for the runs.
    pub(super) fn user(&self) -> &[u8] {
        describe_query(&self.query).scope.user()
    }

    /// Names the rights that a subscriber needs.
    pub(super) fn needs(&self, check: Check<'_>) -> Result<(), Failure> {
        needs::of_query(&self.query, check)
    }

    /// Describes a run in a caller's name, for the quarantine.
    pub(super) fn suspect<'a>(&'a self, caller: &'a Caller) -> Suspect<'a> {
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

    pub(super) fn call(&self) -> Option<&CallRequest> {
        if let Some(query::Kind::Call(request)) = &self.query.kind {
            Some(request)
        } else {
            None
        }
    }

    /// Returns the query in a caller's name, and its shard.
    pub(super) fn routed(&self, caller: &Caller, shards: &Shards) -> Result<(Query, u32), Failure> {
        let shard_id = match self.call() {
            Some(request) => shards.router().shard_of(&request.key)?,
            None => shards.router().shard_of_user(self.user())?,
        };
        let query = self.query.clone().with_principal(Principal::Client(caller));
        Ok((query, shard_id))
    }

    /// Returns what the first run will probably read. For SQL, that is certain.
    pub(super) fn expected_reads(&self) -> ReadSet {
        match &self.query.kind {
            Some(query::Kind::SqlQuery(request)) => ReadSet {
                databases: request.database.iter().cloned().collect(),
                ..ReadSet::default()
            },
            _ => ReadSet {
                keys: self
                    .call()
                    .map(|request| request.key.clone())
                    .into_iter()
                    .collect(),
                ..ReadSet::default()
            },
        }
    }
}
