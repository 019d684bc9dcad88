//! Writes that take effect together.

use std::time::Duration;

use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{
    BatchRequest, DeleteRequest, IncrementRequest, WriteOperation, WriteResult, write_result,
};

use crate::entry::owned;
use crate::options::expire_request;
use crate::raw::RawClient;
use crate::sql::{Database, Statement, StatementResult};
use crate::{ClientError, Condition, PutOptions, Result};

/// The writes of [`Client::batch`](crate::Client::batch). They run in order, and each sees the
/// changes of the earlier ones.
#[derive(Clone, Debug, Default)]
#[must_use = "a batch does nothing until it is passed to `Client::batch`"]
pub struct Batch {
    operations: Vec<WriteOperation>,
}

/// The result of one write of a [`Batch`].
#[derive(Clone, Debug, PartialEq)]
pub enum BatchResult {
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
    /// A statement ran.
    Sql(StatementResult),
}

impl Batch {
    /// Returns a batch without writes.
    pub fn new() -> Self {
        Batch::default()
    }

    /// Adds what [`Client::put`](crate::Client::put) does.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.put_with(key, value, PutOptions::new())
    }

    /// Adds what [`Client::put_with`](crate::Client::put_with) does.
    pub fn put_with(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Self {
        self.push(Operation::Put(options.request(owned(key), owned(value))))
    }

    /// Adds what [`Client::delete`](crate::Client::delete) does.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.push(Operation::Delete(DeleteRequest {
            key: owned(key),
            ..Default::default()
        }))
    }

    /// Adds what [`Client::delete_if`](crate::Client::delete_if) does.
    pub fn delete_if(self, key: impl AsRef<[u8]>, condition: Condition) -> Self {
        let condition = Some(condition.to_message());
        self.push(Operation::Delete(DeleteRequest {
            key: owned(key),
            condition,
            ..Default::default()
        }))
    }

    /// Adds what [`Client::increment`](crate::Client::increment) does.
    pub fn increment(self, key: impl AsRef<[u8]>, delta: i64) -> Self {
        self.push(Operation::Increment(IncrementRequest {
            key: owned(key),
            delta,
            ..Default::default()
        }))
    }

    /// Adds what [`Client::expire`](crate::Client::expire) does.
    pub fn expire(self, key: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.push(Operation::Expire(expire_request(owned(key), Some(ttl))))
    }

    /// Adds what [`Client::persist`](crate::Client::persist) does.
    pub fn persist(self, key: impl AsRef<[u8]>) -> Self {
        self.push(Operation::Expire(expire_request(owned(key), None)))
    }

    /// Adds a statement. The databases of the user `ada` are in the same shard as the keys with the
    /// hash tag `{ada}`.
    pub fn sql(self, database: &Database, statement: Statement) -> Self {
        self.push(Operation::Sql(
            database.execute_request(vec![statement.into_message()]),
        ))
    }

    fn push(mut self, operation: Operation) -> Self {
        self.operations.push(WriteOperation {
            operation: Some(operation),
        });
        self
    }

    pub(crate) async fn send(self, client: &RawClient) -> Result<Vec<BatchResult>> {
        let request = BatchRequest {
            operations: self.operations,
            request_id: None,
        };
        let results = client.send(request).await?.results;
        results.into_iter().map(BatchResult::from_message).collect()
    }
}

impl BatchResult {
    fn from_message(message: WriteResult) -> Result<BatchResult> {
        use write_result::Result as Answer;
        match message.result {
            Some(Answer::Put(put)) => Ok(BatchResult::Put {
                version: put.version,
            }),
            Some(Answer::Delete(delete)) => Ok(BatchResult::Delete {
                existed: delete.deleted,
            }),
            Some(Answer::Increment(sum)) => Ok(BatchResult::Increment { value: sum.value }),
            Some(Answer::Expire(expire)) => Ok(BatchResult::Expire {
                version: expire.applied.then_some(expire.version),
            }),
            Some(Answer::Sql(sql)) => StatementResult::only(sql.results).map(BatchResult::Sql),
            None => Err(ClientError::malformed_answer(
                "lacks the result of a write; this is a bug in Cirrus, please report it",
            )),
        }
    }
}
