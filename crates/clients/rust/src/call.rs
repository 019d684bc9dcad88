//! Calls procedures.

use bytes::Bytes;
use cirrus_proto::v1::{CallRequest, CallResponse, ReadConsistency};

use crate::entry::owned;
use crate::{Client, ClientError, Consistency, LuaValue, Params, Result};

/// The options of [`Client::call_with`].
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct CallOptions {
    more_keys: Vec<Bytes>,
    consistency: Option<Consistency>,
}

impl CallOptions {
    /// One key, and the default consistency.
    pub fn new() -> Self {
        CallOptions::default()
    }

    /// Passes a further key, before the arguments. It may be in any shard.
    pub fn also_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.more_keys.push(owned(key));
        self
    }

    /// Sets how recent the data of a read-only procedure must be. Other procedures then fail with
    /// `NOT_READ_ONLY`.
    pub fn consistency(self, consistency: Consistency) -> Self {
        CallOptions {
            consistency: Some(consistency),
            ..self
        }
    }

    pub(crate) fn into_request(
        self,
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
    ) -> CallRequest {
        let consistency = match self.consistency {
            Some(consistency) => consistency.to_field(),
            None => ReadConsistency::Unspecified.into(),
        };
        CallRequest {
            procedure: procedure.to_owned(),
            key: owned(key),
            more_keys: self.more_keys,
            values: args
                .into_values()
                .into_iter()
                .map(LuaValue::into_message)
                .collect(),
            typed_result: true,
            consistency,
            ..Default::default()
        }
    }
}

/// One of the calls of [`Client::call_many`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Call(CallRequest);

impl Call {
    /// Takes the arguments of [`Client::call`].
    pub fn new(procedure: &str, key: impl AsRef<[u8]>, args: impl Params<LuaValue>) -> Call {
        Call::with_options(procedure, key, args, CallOptions::new())
    }

    /// Takes the arguments of [`Client::call_with`].
    pub fn with_options(
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
        options: CallOptions,
    ) -> Call {
        Call(options.into_request(procedure, key, args))
    }
}

impl Client {
    /// Runs a procedure ("library.function" or "library@version.function") atomically in the key's
    /// shard, and returns its result. The procedure gets the key, and then the arguments. If it
    /// raises an error, nothing is written.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// assert_eq!(
    ///     client.call("counters.incr", "hits", [5]).await?.as_i64(),
    ///     Some(5)
    /// );
    /// client.call("counters.reset", "hits", ()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn call(
        &self,
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
    ) -> Result<LuaValue> {
        self.call_with(procedure, key, args, CallOptions::new())
            .await
    }

    /// Like [`Client::call`], with further keys or another consistency.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::CallOptions;
    ///
    /// client
    ///     .admin()
    ///     .upload_library(
    ///         "keys",
    ///         "function copy(from, to) kv.put(to, kv.get(from)) end",
    ///     )
    ///     .await?;
    /// client.put("{ada}.draft", "Dear Charles").await?;
    /// client
    ///     .call_with(
    ///         "keys.copy",
    ///         "{ada}.draft",
    ///         (),
    ///         CallOptions::new().also_key("{ada}.letter"),
    ///     )
    ///     .await?;
    /// assert_eq!(
    ///     client.get("{ada}.letter").await?,
    ///     Some("Dear Charles".into())
    /// );
    /// # Ok(()) }
    /// ```
    pub async fn call_with(
        &self,
        procedure: &str,
        key: impl AsRef<[u8]>,
        args: impl Params<LuaValue>,
        options: CallOptions,
    ) -> Result<LuaValue> {
        let request = options.into_request(procedure, key, args);
        result_of(self.raw().send(request).await?)
    }

    /// Runs calls concurrently, up to 256 at a time, and returns the outcome of each, in the order
    /// of `calls`. Each call is atomic by itself, has its own timeout, and may take effect before
    /// or after any other. A call that fails does not stop the others.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::Call;
    ///
    /// let calls = ["home", "shop"].map(|page| Call::new("counters.incr", page, [5]));
    /// for outcome in client.call_many(calls).await {
    ///     assert_eq!(outcome?.as_i64(), Some(5));
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn call_many(&self, calls: impl IntoIterator<Item = Call>) -> Vec<Result<LuaValue>> {
        let requests = calls.into_iter().map(|call| call.0).collect();
        let outcomes = self.raw().send_many(requests).await.into_iter();
        outcomes.map(|outcome| result_of(outcome?)).collect()
    }
}

fn result_of(response: CallResponse) -> Result<LuaValue> {
    match response.value {
        Some(value) => Ok(LuaValue::from_message(value)),
        None => Err(ClientError::malformed_answer(
            "lacks the procedure's result; this is a bug in Cirrus, please report it",
        )),
    }
}
