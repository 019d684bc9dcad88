//! Describes the commands that change databases. `cirrus-evaluator` runs them.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, SqlCommit, SqlExecute, SqlImport, SqlRemove, sql_commit,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    Cause, RequestId, SqlCell, SqlDatabase, SqlExecuteRequest, SqlRunRequest, SqlStatement,
};
use prost::Message;

use super::description::{
    Cost, Description, Properties, Require, Right, Shards, Space, has_request_id,
};
use super::scope::Scope;
use crate::state::bounds::check_write_set;

impl Description for SqlExecute {
    fn request_id(&self) -> Option<&RequestId> {
        self.request.as_ref()?.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        let mut bare = self.clone();
        bare.request
            .iter_mut()
            .for_each(|request| request.request_id = None);
        Some(Kind::SqlExecute(bare))
    }

    fn properties(&self) -> Properties {
        Properties::new(Cause::Sql, Shards::Data, Cost::Sql, Space::Needed)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(
            self.request
                .as_ref()
                .and_then(|request| request.database.as_ref()),
        )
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
        let mut bare = self.clone();
        bare.request
            .iter_mut()
            .for_each(|request| request.request_id = None);
        Some(Kind::SqlRemove(bare))
    }

    fn properties(&self) -> Properties {
        Properties::new(Cause::SqlRemove, Shards::Data, Cost::Long, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(
            self.request
                .as_ref()
                .and_then(|request| request.database.as_ref()),
        )
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        named_database(required(self.request.as_ref())?.database.as_ref()).map(drop)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        let database = self.scope().databases().next();
        // The answer shows whether the database existed.
        require_both(database, require)?;
        require(Right::ChangeTables(database))
    }
}

impl Description for SqlImport {
    has_request_id!(SqlImport);

    fn properties(&self) -> Properties {
        Properties::new(Cause::SqlImport, Shards::Data, Cost::Long, Space::Needed)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        check_write_set(self.pages.len(), limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        // The answer shows whether the database existed.
        require_both(self.database.as_ref(), require)?;
        // The file brings its own tables, views and triggers.
        require(Right::ChangeTables(self.database.as_ref()))
    }
}

impl Description for SqlRunRequest {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        Some(Kind::SqlRun(Box::new(Self {
            request_id: None,
            ..self.clone()
        })))
    }

    fn properties(&self) -> Properties {
        Properties::new(Cause::Sql, Shards::Data, Cost::Sql, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref())?;
        if let Some(connection) = &self.connection
            && connection.handle.len() != 16
            && (connection.transaction != 0 || !connection.handle.is_empty())
        {
            return Err(Failure::invalid_field(
                "connection",
                "is not one that a response gave",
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

impl Description for SqlCommit {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    /// A repeated request may write other pages, so the request id is bound to the request itself.
    fn without_request_id(&self) -> Option<Kind> {
        let origin = Command::decode(self.origin.clone())
            .ok()
            .and_then(|origin| origin.kind);
        origin.or_else(|| Some(Kind::SqlCommit(Box::default())))
    }

    fn properties(&self) -> Properties {
        let cause = if self.is_upgrade {
            Cause::SqlUpgrade
        } else {
            Cause::Sql
        };
        let (cost, space) = match self.step {
            Some(sql_commit::Step::Stage(_) | sql_commit::Step::Change(_)) => {
                (Cost::Long, Space::Needed)
            }
            _ => (Cost::Small, Space::NotNeeded),
        };
        Properties::new(cause, Shards::Data, cost, space).leaders_own()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Database(self.database.as_ref())
    }

    fn validate(&self, _: &Limits) -> Result<(), Failure> {
        named_database(self.database.as_ref()).map(drop)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_both(self.database.as_ref(), require)
    }
}

pub(super) fn require_execute(
    request: &SqlExecuteRequest,
    are_scripts: bool,
    require: Require<'_>,
) -> Result<(), Failure> {
    let database = request.database.as_ref();
    require_both(database, require)?;
    require(Right::SendSql {
        database,
        statements: &request.statements,
        are_scripts,
    })
}

fn require_both(database: Option<&SqlDatabase>, require: Require<'_>) -> Result<(), Failure> {
    require(Right::WriteDatabase(database))?;
    require(Right::ReadDatabase(database))
}

fn required<R>(request: Option<&R>) -> Result<&R, Failure> {
    request.ok_or_else(|| Failure::invalid_field("request", "must be set"))
}

pub(super) fn check_execute(request: &SqlExecuteRequest, limits: &Limits) -> Result<(), Failure> {
    named_database(request.database.as_ref())?;
    statements(&request.statements, limits)
}

/// Checks that the request names a database. The lengths of the names are checked when the SQL
/// runs.
pub fn named_database(database: Option<&SqlDatabase>) -> Result<&SqlDatabase, Failure> {
    match database {
        None => Err(Failure::invalid_field("database", "must be set")),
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
            "a request needs at least one",
        ));
    }
    for (index, statement) in statements.iter().enumerate() {
        let refused = |field: &str, problem: &str| {
            Failure::invalid_field(&format!("statements[{index}].{field}"), problem)
        };
        if !statement.parameters.is_empty() && !statement.named_parameters.is_empty() {
            return Err(refused(
                "parameters",
                "are given by position or by name, not both",
            ));
        }
        if statement.parameters.iter().any(|cell| cell.kind.is_none()) {
            return Err(refused("parameters", "has a cell without a kind"));
        }
        let has_kind =
            |cell: &Option<SqlCell>| cell.as_ref().is_some_and(|cell| cell.kind.is_some());
        if !statement
            .named_parameters
            .iter()
            .all(|parameter| has_kind(&parameter.value))
        {
            return Err(refused("named_parameters", "has a cell without a kind"));
        }
    }
    let bytes = statements.iter().map(Message::encoded_len).sum::<usize>();
    let limit = limits.write_set_bytes;
    if bytes > limit {
        let problem = format!("{bytes} bytes in all, above the limit of {limit}");
        return Err(Failure::invalid_field("statements", problem)
            .with("actual", bytes)
            .with("limit", limit));
    }
    Ok(())
}
