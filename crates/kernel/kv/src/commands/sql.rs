//! Describes the commands that change databases. `cirrus-sql-evaluator` runs them.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, SqlCommit, SqlExecute, SqlImport, SqlOneShotBatch, SqlOneShotStatement, SqlRemove,
    sql_commit,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    Cause, RequestId, SqlCell, SqlConnection, SqlDatabase, SqlExecuteRequest, SqlRunRequest,
    SqlStatement,
};
use prost::Message;

use super::description::{
    Cost, Description, Dispatch, Properties, Require, Right, Space, has_request_id,
};
use super::scope::Scope;
use crate::state::bounds::{check_total_bytes, check_write_set};

/// Length of the handle that names what a shard's leader keeps of a connection.
const HANDLE_BYTES: usize = 16;

impl Description for SqlExecute {
    fn request_id(&self) -> Option<&RequestId> {
        self.request.as_ref()?.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        let mut copy = self.clone();
        if let Some(request) = &mut copy.request {
            request.request_id = None;
        }
        Some(Kind::SqlExecute(copy))
    }

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Sql, Cost::Sql, Space::Needed)
            .seeded()
            .storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        let request = self.request.as_ref();
        Scope::Database(request.and_then(|request| request.database.as_ref()))
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_execute(required(self.request.as_ref())?, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_execute(required(self.request.as_ref())?, self.scripts, require)
    }
}

impl Description for SqlRemove {
    fn request_id(&self) -> Option<&RequestId> {
        self.request.as_ref()?.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        let mut copy = self.clone();
        if let Some(request) = &mut copy.request {
            request.request_id = None;
        }
        // Stored fingerprints lack this field.
        copy.accepts_failure_reply = false;
        Some(Kind::SqlRemove(copy))
    }

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::SqlRemove, Cost::Long, Space::NotNeeded)
            .storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        let request = self.request.as_ref();
        Scope::Database(request.and_then(|request| request.database.as_ref()))
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        let request = required(self.request.as_ref())?;
        named_database(request.database.as_ref())?;
        Ok(())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let database = self.scope().databases().next();
        // The answer shows whether the database existed.
        require_write_and_read(database, require)?;
        require(Right::ChangeTables(database))
    }
}

impl Description for SqlImport {
    has_request_id!();

    fn properties(&self) -> Properties {
        // An import that has begun must finish before its deadline.
        let dispatch = if self.first_page > 1 {
            Dispatch::Continuation
        } else {
            Dispatch::Executor
        };
        Properties::in_data_shards(Cause::SqlImport, Cost::Long, Space::Needed).dispatched(dispatch)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        check_write_set(self.pages.len(), limits.write_set_bytes)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        // The answer shows whether the database existed.
        require_write_and_read(self.database.as_ref(), require)?;
        // The file brings its own tables, views and triggers.
        require(Right::ChangeTables(self.database.as_ref()))
    }
}

impl Description for SqlRunRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Sql, Cost::Sql, Space::NotNeeded)
            .dispatched(Dispatch::Service)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        if let Some(connection) = &self.connection
            && !has_plausible_handle(connection)
        {
            return Err(Failure::invalid_field(
                "connection",
                "is not a valid connection handle; pass the handle from the previous response \
                 unchanged",
            ));
        }

        match &self.action {
            Some(Action::Statement(statement)) => {
                statements(std::slice::from_ref(statement), limits)
            }
            _ => Ok(()),
        }
    }

    /// The right to write is checked once SQLite has found that the statement writes.
    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let database = self.database.as_ref();
        match &self.action {
            Some(Action::Statement(statement)) => {
                require(Right::ReadDatabase(database))?;
                require(Right::SendSql {
                    database,
                    statements: std::slice::from_ref(statement),
                    are_scripts: false,
                })
            }
            Some(Action::Describe(_)) => require(Right::QueryDatabase(database)),
            Some(Action::Close(_)) | None => require(Right::ReadDatabase(database)),
        }
    }
}

impl Description for SqlOneShotStatement {
    fn request_id(&self) -> Option<&RequestId> {
        self.request.as_ref()?.request_id.as_ref()
    }

    /// The id belongs to the `Sql.Run`, whose attempts may also end on a private copy.
    fn without_request_id(&self) -> Option<Kind> {
        self.request.as_ref()?.without_request_id()
    }

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Sql, Cost::Sql, Space::Needed).leaders_own()
    }

    fn scope(&self) -> Scope<'_> {
        let request = self.request.as_ref();
        Scope::Database(request.and_then(|request| request.database.as_ref()))
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        required(self.request.as_ref())?.validate(limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let request = required(self.request.as_ref())?;
        require(Right::WriteDatabase(request.database.as_ref()))?;
        request.rights(require)
    }
}

impl Description for SqlOneShotBatch {
    has_request_id!();

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Sql, Cost::Sql, Space::Needed)
            .dispatched(Dispatch::Service)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        statements(&self.statements, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let database = self.database.as_ref();
        require_write_and_read(database, require)?;
        require(Right::SendSql {
            database,
            statements: &self.statements,
            are_scripts: false,
        })
    }
}

impl Description for SqlCommit {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    /// A repeated request may write other pages, so the request id is bound to the request itself.
    fn without_request_id(&self) -> Option<Kind> {
        if let Ok(origin) = Command::decode(self.origin.clone())
            && let Some(kind) = origin.kind
        {
            return Some(kind);
        }
        Some(Kind::SqlCommit(Box::default()))
    }

    fn properties(&self) -> Properties {
        let cause = if self.is_upgrade {
            Cause::SqlUpgrade
        } else {
            Cause::Sql
        };
        let (cost, space) = match self.step {
            Some(
                sql_commit::Step::Stage(_)
                | sql_commit::Step::Change(_)
                | sql_commit::Step::Merge(_),
            ) => (Cost::Long, Space::Needed),
            _ => (Cost::Small, Space::NotNeeded),
        };
        Properties::in_data_shards(cause, cost, space)
            .leaders_own()
            .under_local_lock()
    }

    fn label(&self) -> Option<&str> {
        Some("sql transaction")
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        Ok(())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_write_and_read(self.database.as_ref(), require)
    }
}

/// Whether a connection's handle has a form that a response could have given it. An empty handle
/// means that the leader keeps no state for the connection, which is impossible within a
/// transaction.
fn has_plausible_handle(connection: &SqlConnection) -> bool {
    let is_in_transaction = connection.transaction != 0;
    if connection.handle.is_empty() {
        return !is_in_transaction;
    }
    connection.handle.len() == HANDLE_BYTES
}

/// Requires the rights to run statements that may write. `are_scripts` says whether each text may
/// hold several statements.
pub(super) fn require_execute(
    request: &SqlExecuteRequest,
    are_scripts: bool,
    require: Require<'_>,
) -> Result<(), Failure> {
    let database = request.database.as_ref();
    require_write_and_read(database, require)?;
    require(Right::SendSql {
        database,
        statements: &request.statements,
        are_scripts,
    })
}

fn require_write_and_read(
    database: Option<&SqlDatabase>,
    require: Require<'_>,
) -> Result<(), Failure> {
    require(Right::WriteDatabase(database))?;
    require(Right::ReadDatabase(database))
}

/// Returns the request that a command wraps.
pub(super) fn required<R>(request: Option<&R>) -> Result<&R, Failure> {
    request.ok_or_else(|| Failure::invalid_internal_field("request", "must be set"))
}

pub(super) fn check_execute(request: &SqlExecuteRequest, limits: &Limits) -> Result<(), Failure> {
    named_database(request.database.as_ref())?;
    statements(&request.statements, limits)
}

/// Checks that the request names a database. The lengths of the names are checked when the SQL
/// runs.
pub fn named_database(database: Option<&SqlDatabase>) -> Result<&SqlDatabase, Failure> {
    match database {
        None => Err(Failure::invalid_field(
            "database",
            "must be set to the database's user and dbname",
        )),
        Some(database) if database.user.is_empty() => {
            Err(Failure::invalid_field("database.user", "must not be empty"))
        }
        Some(database) if database.dbname.is_empty() => Err(Failure::invalid_field(
            "database.dbname",
            "must not be empty",
        )),
        Some(database) => Ok(database),
    }
}

/// Checks the number and sizes of statements. SQL's own limits are checked when the statements run.
pub fn statements(statements: &[SqlStatement], limits: &Limits) -> Result<(), Failure> {
    if statements.is_empty() {
        return Err(Failure::invalid_field(
            "statements",
            "a request needs at least one statement",
        ));
    }

    for (index, statement) in statements.iter().enumerate() {
        check_parameters(index, statement)?;
    }

    let bytes = statements.iter().map(Message::encoded_len).sum();
    check_total_bytes("statements", bytes, limits)
}

/// Checks the parameters of the statement at this index.
fn check_parameters(index: usize, statement: &SqlStatement) -> Result<(), Failure> {
    let invalid = |field: &str, problem: &str| {
        Failure::invalid_field(&format!("statements[{index}].{field}"), problem)
    };
    let has_kind = |cell: &SqlCell| cell.kind.is_some();

    if !statement.parameters.is_empty() && !statement.named_parameters.is_empty() {
        let problem = "use either positional or named parameters, not both";
        return Err(invalid("parameters", problem));
    }
    if !statement.parameters.iter().all(has_kind) {
        return Err(invalid(
            "parameters",
            "contains a value whose `kind` field is not set; set one of null, int64, double, text \
             and blob",
        ));
    }
    for parameter in &statement.named_parameters {
        if !parameter.value.as_ref().is_some_and(has_kind) {
            return Err(invalid(
                "named_parameters",
                "contains a value whose `kind` field is not set; set one of null, int64, double, \
                 text and blob",
            ));
        }
    }
    Ok(())
}
