//! Queries whose results stay current.

use cirrus_proto::v1::live_query::Query;

use crate::raw::{LiveResult, LiveResults};
use crate::sql::Row;
use crate::sql::statement::StatementResult;
use crate::{CallOptions, Client, ClientError, LuaValue, Params, Result};

/// The results of [`Database::live`](crate::sql::Database::live) or [`Client::live_call`]. None is
/// older than an earlier one, or has a part of a transaction only, even if nodes fail. Results in
/// between may be left out.
#[must_use = "a live query does nothing until it is read, and dropping it ends it"]
pub struct Live<T> {
    results: LiveResults,
    /// Returns `None` if the result does not fit the kind of query.
    convert: fn(LiveResult) -> Option<Result<T>>,
}

impl<T> Live<T> {
    /// Returns the current result at first, and then waits until it differs. Dropping the future
    /// loses nothing.
    ///
    /// # Errors
    /// The query's failure, such as a missing table, or that no node has served it for as long as
    /// the client's timeout. Unless [`Self::has_ended`], a later call waits for the next outcome.
    pub async fn next(&mut self) -> Result<T> {
        let result = self.results.next().await?;
        match (self.convert)(result) {
            Some(converted) => converted,
            None => Err(ClientError::malformed_answer(
                "does not match the type of the live query; this is a bug in Cirrus, please \
                 report it",
            )),
        }
    }

    /// Whether no further result can come, for example since the query is invalid, or the right to
    /// it is gone.
    pub fn has_ended(&self) -> bool {
        self.results.has_ended()
    }
}

impl Live<Vec<Row>> {
    pub(crate) fn of_sql(results: LiveResults) -> Self {
        let convert = |result| match result {
            LiveResult::Sql(response) => {
                Some(StatementResult::only(response.results).map(|result| result.rows))
            }
            LiveResult::Call(_) => None,
        };
        Live { results, convert }
    }
}

impl Client {
    /// Subscribes to a read-only procedure, which runs again whenever something that it has read
    /// changes.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let source = "---@procedure read\n---@read_only\nfunction read(key) return \
    ///               tonumber(kv.get(key)) or 0 end";
    /// client.admin().upload_library("score", source).await?;
    /// let mut score = client.live_call("score.read", "ada", ());
    /// assert_eq!(score.next().await?.as_i64(), Some(0));
    /// client.increment("ada", 7).await?;
    /// assert_eq!(score.next().await?.as_i64(), Some(7));
    /// # Ok(()) }
    /// ```
    pub fn live_call(
        &self,
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
    ) -> Live<LuaValue> {
        self.live_call_with(procedure, key, args, CallOptions::new())
    }

    /// Like [`Client::live_call`], with further keys. The options must not have a consistency.
    pub fn live_call_with(
        &self,
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
        options: CallOptions,
    ) -> Live<LuaValue> {
        let convert = |result| match result {
            LiveResult::Call(response) => response
                .value
                .map(|value| Ok(LuaValue::from_message(value))),
            LiveResult::Sql(_) => None,
        };
        let request = options.into_request(procedure, key, args);
        let results = self.raw().live(Query::Call(request));
        Live { results, convert }
    }
}
