//! The operations of libSQL's and SPHiveDB's protocols.

use cirrus_auth::{Action, Resource};
use cirrus_gateway::trace::TraceParent;
use cirrus_gateway::{Gateway, Meter, Method, Need, Operation, RequestContext, Routed};
use cirrus_proto::internal::v1::{SqlOneShotBatch, SqlOneShotResults, reply};
use cirrus_proto::{Failure, Reason, v1};
use cirrus_sql::json_rpc::{Answer, Call};
use cirrus_sql_evaluator::{only_refuses_one_shot, result_sets};

use crate::operations::{Dialect, RUN, execute, remove, run_on_connection, send_until_known};
use crate::{SqlService, trace};

pub(crate) static SPHIVEDB: Method = Method::named("sphivedb", Need::Data);

/// A `Sql.Run` that is one of several in a request of libSQL. A stopping node admits or refuses
/// that request as a whole, so it does not refuse this part.
pub struct LibsqlStatement<'s>(pub &'s SqlService, pub v1::SqlRunRequest);

impl Operation for LibsqlStatement<'_> {
    type Response = v1::SqlRunResponse;

    fn method(&self) -> &'static Method {
        &RUN
    }

    fn answer_bytes(response: &v1::SqlRunResponse) -> usize {
        prost::Message::encoded_len(response)
    }

    fn trace_parent(&self) -> Option<TraceParent> {
        let LibsqlStatement(_, request) = self;
        trace::parent_of(request)
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<v1::SqlRunResponse>, Failure> {
        let LibsqlStatement(sql, request) = self;
        run_on_connection(sql, gateway, context, request).await
    }
}

/// The statements from BEGIN to COMMIT in a request of libSQL, as one command. The response is
/// `None` if they have had no effect, and must be sent one by one.
pub struct LibsqlBatch<'s> {
    /// The node's service.
    pub sql: &'s SqlService,
    /// Where they run.
    pub database: v1::SqlDatabase,
    /// The state before the BEGIN.
    pub connection: v1::SqlConnection,
    /// With the BEGIN and the COMMIT.
    pub statements: Vec<v1::SqlStatement>,
}

impl LibsqlBatch<'_> {
    /// Whether the executor could take the batch. One by one, statements may be larger, and a
    /// caller who may only read has transactions, too.
    fn is_eligible(&self, gateway: &Gateway, context: &RequestContext) -> bool {
        let resource = Resource::Database(&self.database.user, &self.database.dbname);
        let policy = gateway.shards.rights().policy();
        let may_write = policy
            .decide(&context.caller, Action::Write, &resource)
            .allowed;
        may_write && cirrus_kv::statements(&self.statements, &gateway.shards.limits()).is_ok()
    }
}

impl Operation for LibsqlBatch<'_> {
    type Response = Option<SqlOneShotResults>;

    fn method(&self) -> &'static Method {
        &RUN
    }

    fn answer_bytes(response: &Option<SqlOneShotResults>) -> usize {
        response.as_ref().map_or(0, prost::Message::encoded_len)
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<Option<SqlOneShotResults>>, Failure> {
        let cluster = gateway.cluster();
        if !self.is_eligible(gateway, context) {
            return Ok(Routed::anywhere(None));
        }

        let sql = self.sql;
        let id = sql.request_ids.next(cluster.now_ms());
        let batch = SqlOneShotBatch {
            database: Some(self.database),
            connection: Some(self.connection),
            statements: self.statements,
            request_id: Some(id.clone()),
        };
        let routed = match send_until_known(gateway, context, batch.into()).await {
            Ok(routed) => routed,
            Err(failure) if only_refuses_one_shot(&failure) => return Ok(Routed::anywhere(None)),
            Err(failure) => return Err(failure),
        };
        sql.request_ids.note_answered(id);

        match routed.value {
            reply::Kind::Done(_) => Ok(routed.map(|_| None)),
            _ => Ok(routed.typed()?.map(Some)),
        }
    }
}

/// A call as SPHiveDB understands it: only offered dbfiles and dbnames count, dbnames ignore case,
/// and each statement may be a script.
pub struct SphivedbCall<'s>(pub &'s SqlService, pub Call);

impl Operation for SphivedbCall<'_> {
    type Response = Answer;

    fn method(&self) -> &'static Method {
        &SPHIVEDB
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<Answer>, Failure> {
        let SphivedbCall(sql, call) = self;
        let id = call.database();
        let database = v1::SqlDatabase {
            dbfile: id.dbfile,
            user: id.user.clone(),
            dbname: id.dbname.to_ascii_lowercase(),
        };

        // This node's catalog may lag, so only the catalog's leader can refuse a database.
        if !sql
            .schemas
            .is_offered_locally(database.dbfile, &database.dbname)
        {
            check_offered_at_leader(sql, gateway, context, &database).await?;
        }

        let answer = match call {
            Call::Execute { statements, .. } => {
                let statements = statements.into_iter().map(|statement| v1::SqlStatement {
                    sql: statement.sql,
                    ..Default::default()
                });
                let request = v1::SqlExecuteRequest {
                    database: Some(database),
                    statements: statements.collect(),
                    request_id: None,
                };
                let routed = execute(&gateway.shards, context, request, Dialect::Sphivedb).await?;
                Answer::Executed(result_sets(routed.value.results)?)
            }
            Call::Remove { .. } => {
                let request = v1::SqlRemoveRequest {
                    database: Some(database),
                    request_id: None,
                };
                match remove(sql, gateway, context, request).await {
                    Ok(_) => Answer::Removed,
                    // SPHiveDB also reported success if the database did not exist, and its Java
                    // client relies on that.
                    Err(failure) if failure.reason == Reason::DatabaseNotFound => Answer::Removed,
                    Err(failure) => return Err(failure),
                }
            }
        };
        Ok(Routed::anywhere(answer))
    }
}

/// Asks the catalog's leader whether the dbfile and the dbname of a call are offered.
async fn check_offered_at_leader(
    sql: &SqlService,
    gateway: &Gateway,
    context: &RequestContext,
    database: &v1::SqlDatabase,
) -> Result<(), Failure> {
    // Asking is work, so it needs a right and is charged.
    let resource = Resource::Database(&database.user, &database.dbname);
    let rights = gateway.shards.rights();
    rights.check(&context.caller, |check| check(Action::Write, resource))?;
    let meter = Meter::new(gateway.evaluators(), &context.caller, &database.user);
    let running = meter.enter(context.deadline).await?;

    sql.schemas
        .check_offered(database.dbfile, &database.dbname, context.deadline)
        .await?;

    // The call's shard will count it towards the quota, so it must not count here too.
    running.refund();
    Ok(())
}
