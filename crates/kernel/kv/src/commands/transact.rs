//! Describes and evaluates transactions: comparisons, and then one of two lists of operations, like
//! etcd's Txn.
//!
//! A write may have a condition of its own. If that condition does not hold, the whole
//! transaction fails, like a batch.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::{Limits, check_response_bytes};
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::transact_result::Result as OperationResult;
use cirrus_proto::v1::{
    Cause, Compare, RequestId, TransactOperation, TransactRequest, TransactResponse, TransactResult,
};
use prost::Message as _;

use super::batch::{ReturnedBytes, at_operation, bytes_at_least, check_count, check_nested};
use super::description::{Cost, Description, MayRead, Properties, Require, Right, Space};
use super::scope::Scope;
use super::single_key;
use crate::Transaction;
use crate::state::bounds::{check_key, check_value, check_write_set};

impl Description for TransactRequest {
    /// A transaction that cannot write is safe to repeat, so nothing is stored for it.
    fn request_id(&self) -> Option<&RequestId> {
        let id = self.request_id.as_ref()?;
        may_write(self).then_some(id)
    }

    fn without_request_id(&self) -> Option<Kind> {
        Some(Kind::Transact(TransactRequest {
            request_id: None,
            ..self.clone()
        }))
    }

    fn redact(&self, reply: &mut reply::Kind, may_read: MayRead<'_>) {
        let reply::Kind::Transact(response) = reply else {
            return;
        };
        let operations = if response.succeeded {
            &self.success
        } else {
            &self.failure
        };

        // Only a delete can show something of a key without the right to read it.
        for (step, result) in operations.iter().zip(&mut response.results) {
            if let Some(Operation::Delete(delete)) = &step.operation
                && let Some(OperationResult::Delete(deleted)) = &mut result.result
            {
                single_key::redact_delete(delete, deleted, may_read);
            }
        }
    }

    fn properties(&self) -> Properties {
        // Only one of the two lists runs.
        let values = self.compare.len() + self.success.len().max(self.failure.len());
        let space = if may_write(self) {
            Space::Needed
        } else {
            Space::NotNeeded
        };
        Properties::in_data_shards(Cause::Transact, Cost::Values(values), space).storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Transact(self)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        let count = self.compare.len() + self.success.len() + self.failure.len();
        if count == 0 {
            return Err(Failure::invalid_field(
                "success",
                "a transaction needs at least one comparison or operation",
            ));
        }
        check_count(count, limits)?;

        for (index, compare) in self.compare.iter().enumerate() {
            check_compare(compare, limits)
                .map_err(|failure| at_operation("compare", index, failure))?;
        }
        check_operations("success", &self.success, limits)?;
        check_operations("failure", &self.failure, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        for compare in &self.compare {
            require(Right::ReadKey(&compare.key))?;
        }

        // It is not known yet which list will run, so the caller needs the rights for both.
        for step in self.success.iter().chain(&self.failure) {
            match &step.operation {
                Some(Operation::Get(get)) => require(Right::ReadKey(&get.key))?,
                Some(Operation::Put(put)) => put.rights(require)?,
                Some(Operation::Delete(delete)) => delete.rights(require)?,
                Some(Operation::Increment(increment)) => increment.rights(require)?,
                Some(Operation::Expire(expire)) => expire.rights(require)?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Whether either list has another operation than a get.
pub fn may_write(request: &TransactRequest) -> bool {
    let mut steps = request.success.iter().chain(&request.failure);
    steps.any(|step| !matches!(step.operation, Some(Operation::Get(_))))
}

/// Checks the list of operations with this name, and that its writes can fit into a write set.
fn check_operations(
    list: &str,
    operations: &[TransactOperation],
    limits: &Limits,
) -> Result<(), Failure> {
    let mut write_bytes = 0;
    for (index, operation) in operations.iter().enumerate() {
        write_bytes += check_operation(operation, limits)
            .map_err(|failure| at_operation(list, index, failure))?;
    }
    check_write_set(write_bytes, limits.write_set_bytes)
}

/// Checks an operation, and returns the minimum number of bytes that it writes.
fn check_operation(operation: &TransactOperation, limits: &Limits) -> Result<usize, Failure> {
    match &operation.operation {
        Some(Operation::Get(get)) => {
            check_key(&get.key, limits)?;
            Ok(0)
        }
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
        None => Err(missing_operation()),
    }
}

fn check_compare(compare: &Compare, limits: &Limits) -> Result<(), Failure> {
    check_key(&compare.key, limits)?;

    // An unknown number also reads as `Unspecified`.
    if compare.operator() == Operator::Unspecified {
        let problem = format!("{} is not a valid comparison operator", compare.operator);
        return Err(Failure::invalid_field("operator", problem));
    }

    match &compare.target {
        Some(Target::Version(_) | Target::Number(_)) => Ok(()),
        Some(Target::Value(value)) => check_value(value, limits),
        None => Err(missing_target()),
    }
}

fn missing_target() -> Failure {
    Failure::invalid_field("target", "set version, value or number")
}

/// Runs a transaction. If an operation fails, the later ones do not run, and the caller must roll
/// back the writes.
pub(crate) fn transact(
    request: &TransactRequest,
    transaction: &mut Transaction<'_>,
) -> Result<TransactResponse, Failure> {
    let succeeded = all_hold(&request.compare, transaction)?;
    let (list, operations) = if succeeded {
        ("success", &request.success)
    } else {
        ("failure", &request.failure)
    };

    let mut returned = ReturnedBytes::default();
    let mut results = Vec::with_capacity(operations.len());
    for (index, operation) in operations.iter().enumerate() {
        let result = run_operation(operation, transaction, &mut returned)
            .map_err(|failure| at_operation(list, index, failure))?;
        results.push(TransactResult {
            result: Some(result),
        });
    }

    let response = TransactResponse { succeeded, results };
    check_response_bytes(
        response.encoded_len(),
        transaction.limits().call_reply_bytes,
    )?;
    Ok(response)
}

/// Whether all comparisons hold. Stops at the first one that does not.
fn all_hold(comparisons: &[Compare], transaction: &Transaction<'_>) -> Result<bool, Failure> {
    for (index, compare) in comparisons.iter().enumerate() {
        let holds = compare_holds(compare, transaction)
            .map_err(|failure| at_operation("compare", index, failure))?;
        if !holds {
            return Ok(false);
        }
    }
    Ok(true)
}

fn compare_holds(compare: &Compare, transaction: &Transaction<'_>) -> Result<bool, Failure> {
    transaction.check_reads()?;
    let found = transaction.get_any(&compare.key)?;

    let ordering = match &compare.target {
        Some(Target::Version(version)) => {
            // A key without a value has the version 0.
            let found_version = found.map_or(0, |found| found.version);
            found_version.cmp(version)
        }
        Some(Target::Value(value)) => {
            // A missing value differs from all values, but is neither less nor greater.
            let Some(found) = found else {
                return Ok(compare.operator() == Operator::NotEqual);
            };
            found.value_type().check_is_string()?;
            found.value.cmp(value)
        }
        Some(Target::Number(number)) => {
            let found_number = found.as_ref().map_or(Ok(0), single_key::parse_counter)?;
            found_number.cmp(number)
        }
        None => return Err(missing_target()),
    };

    match compare.operator() {
        Operator::Equal => Ok(ordering.is_eq()),
        Operator::NotEqual => Ok(ordering.is_ne()),
        Operator::Less => Ok(ordering.is_lt()),
        Operator::LessOrEqual => Ok(ordering.is_le()),
        Operator::Greater => Ok(ordering.is_gt()),
        Operator::GreaterOrEqual => Ok(ordering.is_ge()),
        Operator::Unspecified => Err(Failure::invalid_field(
            "operator",
            "must be set to a comparison operator, such as OPERATOR_EQUAL",
        )),
    }
}

/// Runs one operation.
fn run_operation(
    operation: &TransactOperation,
    transaction: &mut Transaction<'_>,
    returned: &mut ReturnedBytes,
) -> Result<OperationResult, Failure> {
    transaction.check_reads()?;

    let result = match &operation.operation {
        Some(Operation::Get(get)) => {
            let response = single_key::get_response(transaction.get(&get.key)?);
            returned.add(Some(&response), transaction.limits())?;
            OperationResult::Get(response)
        }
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
        None => return Err(missing_operation()),
    };
    Ok(result)
}

fn missing_operation() -> Failure {
    Failure::invalid_field(
        "operation",
        "must be set to get, put, delete, increment or expire",
    )
}
