//! Describes and evaluates batches. A batch contains several writes: either all of them take
//! effect, or none does.

use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::{Limits, check_response_bytes};
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::write_result::Result as OperationResult;
use cirrus_proto::v1::{
    BatchRequest, BatchResponse, Cause, GetResponse, PutRequest, RequestId, SqlExecuteRequest,
    SqlExecuteResponse, WriteResult,
};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::description::{Cost, Description, MayRead, Properties, Require, Space, has_request_id};
use super::scope::Scope;
use super::{single_key, sql};
use crate::Transaction;
use crate::state::bounds::check_write_set;

impl Description for BatchRequest {
    has_request_id!();

    fn redact(&self, reply: &mut reply::Kind, may_read: MayRead<'_>) {
        let reply::Kind::Batch(response) = reply else {
            return;
        };

        // Only a delete can show something of a key without the right to read it.
        for (write, result) in self.operations.iter().zip(&mut response.results) {
            if let Some(Operation::Delete(delete)) = &write.operation
                && let Some(OperationResult::Delete(deleted)) = &mut result.result
            {
                single_key::redact_delete(delete, deleted, may_read);
            }
        }
    }

    fn properties(&self) -> Properties {
        let cost = if has_sql(self) {
            Cost::Sql
        } else {
            Cost::Values(self.operations.len())
        };

        let only_deletes = self
            .operations
            .iter()
            .all(|write| matches!(write.operation, Some(Operation::Delete(_))));
        let space = if only_deletes {
            Space::NotNeeded
        } else {
            Space::Needed
        };

        Properties::in_data_shards(Cause::Batch, cost, space)
            .seeded()
            .storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Writes(&self.operations)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        if self.operations.is_empty() {
            return Err(Failure::invalid_field(
                "operations",
                "a batch needs at least one operation",
            ));
        }
        check_count(self.operations.len(), limits)?;

        let mut write_bytes = 0;
        for (index, operation) in self.operations.iter().enumerate() {
            write_bytes += check_operation(operation.operation.as_ref(), limits)
                .map_err(|failure| at_operation("operations", index, failure))?;
        }
        check_write_set(write_bytes, limits.write_set_bytes)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        for write in &self.operations {
            match &write.operation {
                Some(Operation::Put(put)) => put.rights(require)?,
                Some(Operation::Delete(delete)) => delete.rights(require)?,
                Some(Operation::Increment(increment)) => increment.rights(require)?,
                Some(Operation::Expire(expire)) => expire.rights(require)?,
                Some(Operation::Sql(request)) => {
                    let are_scripts = false;
                    sql::require_execute(request, are_scripts, require)?;
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Checks an operation, and returns the minimum number of bytes that it writes.
fn check_operation(operation: Option<&Operation>, limits: &Limits) -> Result<usize, Failure> {
    match operation {
        Some(Operation::Put(put)) => {
            check_nested(put, limits)?;
            Ok(bytes_at_least(put))
        }
        Some(Operation::Delete(delete)) => {
            check_nested(delete, limits)?;
            Ok(0)
        }
        Some(Operation::Increment(increment)) => {
            check_nested(increment, limits)?;
            Ok(increment.key.len())
        }
        Some(Operation::Expire(expire)) => {
            check_nested(expire, limits)?;
            Ok(0)
        }
        Some(Operation::Sql(request)) => {
            check_no_request_id(request.request_id.as_ref())?;
            sql::check_execute(request, limits)?;
            // The size of its writes is checked when the statements run.
            Ok(0)
        }
        None => Err(missing_operation()),
    }
}

/// Checks a command that is one operation of another.
pub(super) fn check_nested(operation: &impl Description, limits: &Limits) -> Result<(), Failure> {
    check_no_request_id(operation.request_id())?;
    operation.validate(limits)
}

/// Returns the minimum number of bytes that a put writes. A conditional one may write nothing.
pub(super) fn bytes_at_least(put: &PutRequest) -> usize {
    if put.condition.is_some() {
        0
    } else {
        put.key.len() + put.value.len()
    }
}

fn check_no_request_id(id: Option<&RequestId>) -> Result<(), Failure> {
    match id {
        None => Ok(()),
        Some(_) => Err(Failure::invalid_field(
            "request_id",
            "must be set on the whole request, not on one operation",
        )),
    }
}

pub(super) fn check_count(count: usize, limits: &Limits) -> Result<(), Failure> {
    if count > limits.operations {
        return Err(Failure::too_many_operations(count, limits.operations));
    }
    Ok(())
}

/// A function that runs an SQL operation of a batch. The caller provides it, since the engine does
/// not contain SQLite.
pub type RunSql<'a> =
    dyn FnMut(&SqlExecuteRequest, &mut Transaction<'_>) -> Result<SqlExecuteResponse, Failure> + 'a;

/// Whether a batch contains an SQL operation. If so, use [`evaluate_batch`], since
/// [`evaluate`](crate::evaluate) does not support SQL.
pub fn has_sql(request: &BatchRequest) -> bool {
    request
        .operations
        .iter()
        .any(|operation| matches!(operation.operation, Some(Operation::Sql(_))))
}

/// Runs the operations of a batch in order, and calls `sql` for each SQL operation. Stops at the
/// first operation that fails or whose condition does not hold. In that case, the transaction still
/// contains the earlier writes, so discard it or roll it back.
pub fn evaluate_batch(
    request: &BatchRequest,
    transaction: &mut Transaction<'_>,
    sql: &mut RunSql<'_>,
) -> Result<BatchResponse, Failure> {
    let mut returned = ReturnedBytes::default();
    let mut results = Vec::with_capacity(request.operations.len());
    for (index, write) in request.operations.iter().enumerate() {
        let result = run_operation(write.operation.as_ref(), transaction, sql, &mut returned)
            .map_err(|failure| at_operation("operations", index, failure))?;
        results.push(WriteResult {
            result: Some(result),
        });
    }

    let response = BatchResponse { results };
    // With SQL, the caller knows another limit that may be higher.
    if !has_sql(request) {
        check_response_bytes(
            response.encoded_len(),
            transaction.limits().call_reply_bytes,
        )?;
    }
    Ok(response)
}

/// Runs one operation of a batch. Fails with `CONDITION_FAILED` if its condition does not hold.
fn run_operation(
    operation: Option<&Operation>,
    transaction: &mut Transaction<'_>,
    sql: &mut RunSql<'_>,
    returned: &mut ReturnedBytes,
) -> Result<OperationResult, Failure> {
    transaction.check_reads()?;

    let result = match operation {
        Some(Operation::Put(put)) => {
            OperationResult::Put(single_key::put_or_fail(put, transaction, returned)?)
        }
        Some(Operation::Delete(delete)) => {
            OperationResult::Delete(single_key::delete_or_fail(delete, transaction, returned)?)
        }
        Some(Operation::Increment(increment)) => {
            OperationResult::Increment(single_key::increment(increment, transaction)?)
        }
        Some(Operation::Expire(expire)) => {
            OperationResult::Expire(single_key::expire_or_fail(expire, transaction)?)
        }
        Some(Operation::Sql(request)) => OperationResult::Sql(sql(request, transaction)?),
        None => return Err(missing_operation()),
    };
    Ok(result)
}

fn missing_operation() -> Failure {
    Failure::invalid_field(
        "operation",
        "must be set to put, delete, increment, expire or sql",
    )
}

/// The total size of the values in a response. It is limited, since a request of a few bytes could
/// otherwise return gigabytes.
#[derive(Default)]
pub(super) struct ReturnedBytes(usize);

impl ReturnedBytes {
    /// Counts a value. Fails with `RESULT_TOO_LARGE`.
    pub(super) fn add(
        &mut self,
        read: Option<&GetResponse>,
        limits: &Limits,
    ) -> Result<(), Failure> {
        self.0 += read.map_or(0, |read| read.value.len());
        Failure::check_size(
            Reason::ResultTooLarge,
            "the size of the returned values",
            self.0,
            limits.call_reply_bytes,
        )
    }
}

/// Adds the position of the failed operation in its list to the message, to the name of the field
/// if there is one, and to the metadata as `operation`.
pub(crate) fn at_operation(list: &str, index: usize, mut failure: Failure) -> Failure {
    failure.message = format!("{list}[{index}]: {}", failure.message);
    if let Some(field) = failure.metadata.get_mut("field") {
        *field = format!("{list}[{index}].{field}");
    }
    failure.with("operation", index)
}
