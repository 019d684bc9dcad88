//! Evaluates batches. A batch contains several writes: either all of them take effect, or none does.

use cirrus_proto::Failure;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{BatchRequest, BatchResponse, SqlExecuteRequest, SqlExecuteResponse, WriteResult, write_result};

use super::single_key;
use crate::Transaction;

/// A function that runs an SQL operation of a batch. The caller provides it, since the engine does not contain SQLite.
pub type RunSql<'a> = dyn FnMut(&SqlExecuteRequest, &mut Transaction<'_>) -> Result<SqlExecuteResponse, Failure> + 'a;

/// Whether a batch contains an SQL operation. If so, use [`evaluate_batch`], since [`evaluate`](crate::evaluate) does not support SQL.
pub fn has_sql(request: &BatchRequest) -> bool {
    request.operations.iter().any(|operation| matches!(operation.operation, Some(Operation::Sql(_))))
}

/// Runs the operations of a batch in order, and calls `sql` for each SQL operation. Stops at the first operation that fails or whose
/// condition does not hold. In that case, the transaction still contains the earlier writes, so discard it or roll it back.
pub fn evaluate_batch(
    request: &BatchRequest,
    tx: &mut Transaction<'_>,
    sql: &mut RunSql<'_>,
) -> Result<BatchResponse, Failure> {
    let mut results = Vec::with_capacity(request.operations.len());
    for (index, operation) in request.operations.iter().enumerate() {
        let at_index = |failure| at_operation("operations", index, failure);
        let result = match &operation.operation {
            Some(Operation::Put(put)) => {
                let response = single_key::put(put, tx).map_err(at_index)?;
                if !response.applied {
                    return Err(condition_failed(index, response.version));
                }
                write_result::Result::Put(response)
            }
            Some(Operation::Delete(delete)) => {
                let (response, held) = single_key::delete(delete, tx).map_err(at_index)?;
                if !held {
                    return Err(condition_failed(index, response.version));
                }
                write_result::Result::Delete(response)
            }
            Some(Operation::Increment(increment)) => {
                write_result::Result::Increment(single_key::increment(increment, tx).map_err(at_index)?)
            }
            Some(Operation::Sql(statements)) => write_result::Result::Sql(sql(statements, tx).map_err(at_index)?),
            None => return Err(at_index(Failure::invalid_field("operation", "none is set"))),
        };
        results.push(WriteResult { result: Some(result) });
    }
    Ok(BatchResponse { results })
}

/// Adds the position of the failed operation to the message, and to the metadata as `operation`.
pub(crate) fn at_operation(list: &str, index: usize, failure: Failure) -> Failure {
    let field = failure.metadata.get("field").map(|field| format!("{list}[{index}].{field}"));
    let message = format!("{list}[{index}]: {}", failure.message);
    let failure = Failure { message, ..failure }.with("operation", index);
    match field {
        Some(field) => failure.with("field", field),
        None => failure,
    }
}

fn condition_failed(index: usize, version: u64) -> Failure {
    at_operation("operations", index, Failure::condition_failed(version))
}
