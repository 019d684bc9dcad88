//! Describes and evaluates transactions: comparisons, and then one of two lists of operations, like
//! etcd's Txn.
//!
//! A put or delete may have a condition of its own. If the condition does not hold, the operation's
//! result says so, but the other operations still take effect. Conditions for the whole transaction
//! belong in `compare`.

use std::cmp::Ordering;

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::transact_result::Result as OneResult;
use cirrus_proto::v1::{
    Cause, Compare, RequestId, TransactOperation, TransactRequest, TransactResponse, TransactResult,
};
use cirrus_proto::{Failure, Reason};

use super::batch::{at_operation, bytes_at_least, check_count, check_nested};
use super::description::{Cost, Description, MayRead, Properties, Require, Right, Shards, Space};
use super::scope::Scope;
use super::single_key;
use crate::Transaction;
use crate::state::bounds::{check_key, check_value, check_write_set};

impl Description for TransactRequest {
    /// A transaction that cannot write is safe to repeat, so nothing is stored for it.
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref().filter(|_| may_write(self))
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
        for (one, result) in operations.iter().zip(&mut response.results) {
            if let (Some(Operation::Delete(delete)), Some(OneResult::Delete(response))) =
                (&one.operation, &mut result.result)
            {
                single_key::redact_delete(delete, response, may_read);
            }
        }
    }

    fn properties(&self) -> Properties {
        let values = self.compare.len() + self.success.len().max(self.failure.len());
        let space = if may_write(self) {
            Space::Needed
        } else {
            Space::NotNeeded
        };
        Properties::new(Cause::Transact, Shards::Data, Cost::Values(values), space)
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
        for (index, one) in self.compare.iter().enumerate() {
            check_compare(one, limits)
                .map_err(|failure| at_operation("compare", index, failure))?;
        }
        for (list, operations) in [("success", &self.success), ("failure", &self.failure)] {
            let mut write_bytes = 0;
            for (index, operation) in operations.iter().enumerate() {
                write_bytes += check_operation(operation, limits)
                    .map_err(|failure| at_operation(list, index, failure))?;
            }
            check_write_set(write_bytes, limits)?;
        }
        Ok(())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        self.compare
            .iter()
            .try_for_each(|compare| require(Right::ReadKey(&compare.key)))?;
        self.success
            .iter()
            .chain(&self.failure)
            .flat_map(|one| &one.operation)
            .try_for_each(|operation| match operation {
                Operation::Get(get) => require(Right::ReadKey(&get.key)),
                Operation::Put(put) => put.rights(require),
                Operation::Delete(delete) => delete.rights(require),
                Operation::Increment(increment) => increment.rights(require),
            })
    }
}

fn may_write(request: &TransactRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .any(|one| !matches!(one.operation, Some(Operation::Get(_))))
}

/// Checks an operation, and returns the minimum number of bytes that it writes.
fn check_operation(operation: &TransactOperation, limits: &Limits) -> Result<usize, Failure> {
    match &operation.operation {
        Some(Operation::Get(get)) => check_key(&get.key, limits).map(|()| 0),
        Some(Operation::Put(put)) => check_nested(put, limits).map(|()| bytes_at_least(put)),
        Some(Operation::Delete(delete)) => check_nested(delete, limits).map(|()| 0),
        Some(Operation::Increment(increment)) => {
            check_nested(increment, limits).map(|()| increment.key.len())
        }
        None => Err(Failure::invalid_field("operation", "none is set")),
    }
}

fn check_compare(compare: &Compare, limits: &Limits) -> Result<(), Failure> {
    check_key(&compare.key, limits)?;
    if !matches!(Operator::try_from(compare.operator), Ok(operator) if operator != Operator::Unspecified)
    {
        return Err(Failure::invalid_field(
            "operator",
            format!("{} is no operator", compare.operator),
        ));
    }
    match &compare.target {
        Some(Target::Version(_)) => Ok(()),
        Some(Target::Value(value)) => check_value(value, limits),
        None => Err(Failure::invalid_field(
            "target",
            "neither version nor value is set",
        )),
    }
}

/// Runs a transaction. If an operation fails, the later ones do not run, and the caller must roll
/// back the writes.
pub(crate) fn transact(
    request: &TransactRequest,
    tx: &mut Transaction<'_>,
) -> Result<TransactResponse, Failure> {
    let mut succeeded = true;
    for (index, compare) in request.compare.iter().enumerate() {
        if !compare_holds(compare, tx).map_err(|failure| at_operation("compare", index, failure))? {
            succeeded = false;
            break;
        }
    }
    let (list, operations) = if succeeded {
        ("success", &request.success)
    } else {
        ("failure", &request.failure)
    };
    let mut read_bytes = 0;
    let mut results = Vec::with_capacity(operations.len());
    for (index, operation) in operations.iter().enumerate() {
        let result = run(operation, tx, &mut read_bytes)
            .map_err(|failure| at_operation(list, index, failure))?;
        results.push(TransactResult {
            result: Some(result),
        });
    }
    Ok(TransactResponse { succeeded, results })
}

fn compare_holds(compare: &Compare, tx: &Transaction<'_>) -> Result<bool, Failure> {
    tx.check_reads()?;
    let found = tx.get_any(&compare.key)?;
    let ordering = match (&compare.target, &found) {
        (Some(Target::Version(version)), found) => {
            found.as_ref().map_or(0, |value| value.version).cmp(version)
        }
        (Some(Target::Value(value)), Some(found)) => found
            .value_type()
            .check_is_string()
            .map(|()| found.value.cmp(value))?,
        (Some(Target::Value(_)), None) => return Ok(compare.operator() == Operator::NotEqual),
        (None, _) => {
            return Err(Failure::invalid_field(
                "target",
                "neither version nor value is set",
            ));
        }
    };
    match compare.operator() {
        Operator::Equal => Ok(ordering == Ordering::Equal),
        Operator::NotEqual => Ok(ordering != Ordering::Equal),
        Operator::Less => Ok(ordering == Ordering::Less),
        Operator::Greater => Ok(ordering == Ordering::Greater),
        Operator::Unspecified => Err(Failure::invalid_field("operator", "none is set")),
    }
}

fn run(
    operation: &TransactOperation,
    tx: &mut Transaction<'_>,
    read_bytes: &mut usize,
) -> Result<OneResult, Failure> {
    tx.check_reads()?;
    Ok(match &operation.operation {
        Some(Operation::Get(get)) => {
            let response = single_key::get_response(tx.get(&get.key)?);
            // Limit the total size, since a request of a few bytes could otherwise read gigabytes.
            *read_bytes += response.value.len();
            let limit = tx.limits().call_reply_bytes;
            if *read_bytes > limit {
                return Err(Failure::too_large(
                    Reason::ResultTooLarge,
                    "what the gets read",
                    *read_bytes,
                    limit,
                ));
            }
            OneResult::Get(response)
        }
        Some(Operation::Put(put)) => OneResult::Put(single_key::put(put, tx)?),
        Some(Operation::Delete(delete)) => OneResult::Delete(single_key::delete(delete, tx)?.0),
        Some(Operation::Increment(increment)) => {
            OneResult::Increment(single_key::increment(increment, tx)?)
        }
        None => return Err(Failure::invalid_field("operation", "none is set")),
    })
}
