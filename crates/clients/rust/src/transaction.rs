//! Comparisons, and the operations that depend on them, as one atomic step.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::v1::compare::{Operator, Target};
use cirrus_proto::v1::transact_operation::Operation as Kind;
use cirrus_proto::v1::{
    self, DeleteRequest, GetRequest, IncrementRequest, TransactOperation, TransactRequest,
    transact_result,
};

use crate::entry::owned;
use crate::options::expire_request;
use crate::raw::RawClient;
use crate::{ClientError, Entry, PutOptions, Result};

/// What [`Client::transact`](crate::Client::transact) runs.
#[derive(Clone, Debug, Default)]
#[must_use = "a transaction does nothing until it is passed to `Client::transact`"]
pub struct Transaction {
    comparisons: Vec<Compare>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

/// Which operations of a [`Transaction`] ran, with a result for each.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the comparisons may have failed"]
pub enum TransactionOutcome {
    /// All comparisons held, and the operations of [`Transaction::then`] ran.
    Succeeded(Vec<OperationResult>),
    /// A comparison did not hold, and the operations of [`Transaction::otherwise`] ran.
    Failed(Vec<OperationResult>),
}

impl Transaction {
    /// Returns a transaction without comparisons and operations.
    pub fn new() -> Self {
        Transaction::default()
    }

    /// Adds a comparison.
    pub fn when(mut self, comparison: Compare) -> Self {
        self.comparisons.push(comparison);
        self
    }

    /// Adds an operation that runs if all comparisons hold.
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation that runs if a comparison does not hold.
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    pub(crate) async fn send(self, client: &RawClient) -> Result<TransactionOutcome> {
        let comparisons = self.comparisons.into_iter();
        let request = TransactRequest {
            compare: comparisons.map(|Compare(message)| message).collect(),
            success: self.then.iter().map(Operation::to_message).collect(),
            failure: self.otherwise.iter().map(Operation::to_message).collect(),
            request_id: None,
        };

        let answer = client.send(request).await?;
        if answer.succeeded {
            let results = results_of(self.then, answer.results)?;
            Ok(TransactionOutcome::Succeeded(results))
        } else {
            let results = results_of(self.otherwise, answer.results)?;
            Ok(TransactionOutcome::Failed(results))
        }
    }
}

impl RawClient {
    /// Reads keys in one transaction, and returns a response for each key.
    pub async fn get_many(&self, keys: &[Bytes]) -> Result<Vec<v1::GetResponse>> {
        // The cluster refuses an empty transaction.
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let gets = keys.iter().map(|key| Operation::get(key).to_message());
        let request = TransactRequest {
            success: gets.collect(),
            ..Default::default()
        };

        // A transaction counts as a write, but this one cannot have taken effect.
        let as_read = |mut error: ClientError| {
            error.outcome_unknown = false;
            error
        };
        let answer = self.send(request).await.map_err(as_read)?;

        let mut responses = Vec::with_capacity(keys.len());
        for message in answer.results {
            if let Some(transact_result::Result::Get(response)) = message.result {
                responses.push(response);
            }
        }
        if responses.len() != keys.len() {
            return Err(as_read(ClientError::malformed_answer(
                "lacks a requested key; this is a bug in Cirrus, please report it",
            )));
        }
        Ok(responses)
    }
}

/// Converts the answer to each operation that ran. Fails if one is missing, or of another kind.
fn results_of(
    operations: Vec<Operation>,
    answers: Vec<v1::TransactResult>,
) -> Result<Vec<OperationResult>> {
    let mut answers = answers.into_iter();
    let mut results = Vec::with_capacity(operations.len());
    for operation in operations {
        let answer = answers.next().and_then(|message| message.result);
        results.push(operation.result(answer)?);
    }
    Ok(results)
}

/// A comparison of a [`Transaction`].
///
/// The `value_*` functions compare byte by byte, so "9" is greater than "50". For a key without a
/// value, only `value_differs` holds among them.
///
/// The `number_*` functions compare counters. A key without a value counts as 0. A value that is
/// not a signed 64-bit number makes the transaction fail with `NOT_A_NUMBER`.
#[derive(Clone, Debug)]
pub struct Compare(v1::Compare);

impl Compare {
    /// The key has no value.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Compare::version_equals(key, 0)
    }

    /// The key has a value.
    pub fn present(key: impl AsRef<[u8]>) -> Self {
        Compare::new(key, Operator::NotEqual, Target::Version(0))
    }

    /// The key's value has this version. 0 means that it has no value.
    pub fn version_equals(key: impl AsRef<[u8]>, version: u64) -> Self {
        Compare::new(key, Operator::Equal, Target::Version(version))
    }

    /// The key has this value.
    pub fn value_equals(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Compare::new(key, Operator::Equal, Target::Value(owned(value)))
    }

    /// The key has another value, or none.
    pub fn value_differs(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Compare::new(key, Operator::NotEqual, Target::Value(owned(value)))
    }

    /// The key's value sorts before this one.
    pub fn value_less(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Compare::new(key, Operator::Less, Target::Value(owned(value)))
    }

    /// The key's value sorts after this one.
    pub fn value_greater(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Compare::new(key, Operator::Greater, Target::Value(owned(value)))
    }

    /// The key's counter equals this number.
    pub fn number_equals(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::Equal, Target::Number(number))
    }

    /// The key's counter differs from this number.
    pub fn number_differs(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::NotEqual, Target::Number(number))
    }

    /// The key's counter is less than this number.
    pub fn number_less(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::Less, Target::Number(number))
    }

    /// The key's counter is at most this number.
    pub fn number_at_most(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::LessOrEqual, Target::Number(number))
    }

    /// The key's counter is greater than this number.
    pub fn number_greater(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::Greater, Target::Number(number))
    }

    /// The key's counter is at least this number.
    pub fn number_at_least(key: impl AsRef<[u8]>, number: i64) -> Self {
        Compare::new(key, Operator::GreaterOrEqual, Target::Number(number))
    }

    fn new(key: impl AsRef<[u8]>, operator: Operator, target: Target) -> Self {
        Compare(v1::Compare {
            key: owned(key),
            operator: operator.into(),
            target: Some(target),
        })
    }
}

/// An operation of a [`Transaction`]. It has no condition of its own: the transaction's comparisons
/// decide.
#[derive(Clone, Debug)]
pub struct Operation(Kind);

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// A key was read. `None` if it has no value.
    Get(Option<Entry>),
    /// A value was stored.
    Put {
        /// Its version.
        version: u64,
    },
    /// A key has no value any more.
    Delete {
        /// Whether it had one.
        existed: bool,
    },
    /// A number was changed.
    Increment {
        /// The sum.
        value: i64,
    },
    /// A time to live was set or removed.
    Expire {
        /// The value's new version. `None` if the key has no value.
        version: Option<u64>,
    },
}

impl Operation {
    /// Reads a key, with the changes of the earlier operations.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Operation(Kind::Get(GetRequest {
            key: owned(key),
            ..Default::default()
        }))
    }

    /// Stores a value that does not expire.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Operation(Kind::Put(
            PutOptions::new().request(owned(key), owned(value)),
        ))
    }

    /// Stores a value that expires after `ttl`.
    pub fn put_with_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        Operation(Kind::Put(
            PutOptions::new().ttl(ttl).request(owned(key), owned(value)),
        ))
    }

    /// Stores a value that expires when the old value would have.
    pub fn put_keep_ttl(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        let options = PutOptions::new().keep_ttl();
        Operation(Kind::Put(options.request(owned(key), owned(value))))
    }

    /// Lets a key's value expire after `ttl`.
    pub fn expire(key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        Operation(Kind::Expire(expire_request(owned(key), Some(ttl))))
    }

    /// Removes a key's time to live.
    pub fn persist(key: impl AsRef<[u8]>) -> Self {
        Operation(Kind::Expire(expire_request(owned(key), None)))
    }

    /// Removes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Operation(Kind::Delete(DeleteRequest {
            key: owned(key),
            ..Default::default()
        }))
    }

    /// Adds to a key's number.
    pub fn increment(key: impl AsRef<[u8]>, delta: i64) -> Self {
        Operation(Kind::Increment(IncrementRequest {
            key: owned(key),
            delta,
            ..Default::default()
        }))
    }

    fn to_message(&self) -> TransactOperation {
        TransactOperation {
            operation: Some(self.0.clone()),
        }
    }

    fn result(self, answer: Option<transact_result::Result>) -> Result<OperationResult> {
        use transact_result::Result as Answer;
        Ok(match (self.0, answer) {
            (Kind::Get(get), Some(Answer::Get(found))) => {
                OperationResult::Get(Entry::from_answer(get.key, found))
            }
            (Kind::Put(_), Some(Answer::Put(put))) => OperationResult::Put {
                version: put.version,
            },
            (Kind::Delete(_), Some(Answer::Delete(delete))) => OperationResult::Delete {
                existed: delete.deleted,
            },
            (Kind::Increment(_), Some(Answer::Increment(sum))) => {
                OperationResult::Increment { value: sum.value }
            }
            (Kind::Expire(_), Some(Answer::Expire(expire))) => OperationResult::Expire {
                version: expire.applied.then_some(expire.version),
            },
            _ => {
                return Err(ClientError::malformed_answer(
                    "lacks the result of an operation; this is a bug in Cirrus, please report it",
                ));
            }
        })
    }
}
