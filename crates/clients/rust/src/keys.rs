//! The everyday requests for keys. Keys take 1 byte to 4 KiB and values up to 1 MiB, unless the
//! cluster has other limits.

use std::ops::RangeBounds;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::v1::{
    DeleteRangeRequest, DeleteRequest, GetRequest, IncrementRequest, WatchRequest,
};

use crate::entry::owned;
use crate::options::{expire_request, ttl_ms};
use crate::range::KeyRange;
use crate::raw::previous_value;
use crate::{
    Batch, BatchResult, Client, Condition, DeleteRange, Entry, Failure, PutOptions, Result, Scan,
    Transaction, TransactionOutcome, Watch,
};

impl Client {
    /// Returns the value of a key, or `None` if it has none.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// assert_eq!(client.get("greeting").await?, None);
    /// client.put("greeting", "hello").await?;
    /// assert_eq!(client.get("greeting").await?, Some("hello".into()));
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let answer = self
            .raw()
            .send(GetRequest {
                key: owned(key),
                consistency: self.consistency().to_field(),
            })
            .await?;
        Ok(answer.found.then_some(answer.value))
    }

    /// Like [`Client::get`], with the value's version, expiry and flags.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let version = client.put("greeting", "hello").await?;
    /// let entry = client
    ///     .get_entry("greeting")
    ///     .await?
    ///     .expect("it was just stored");
    /// assert_eq!((entry.version, entry.expires_at), (version, None));
    /// # Ok(()) }
    /// ```
    pub async fn get_entry(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let key = owned(key);
        let answer = self
            .raw()
            .send(GetRequest {
                key: key.clone(),
                consistency: self.consistency().to_field(),
            })
            .await?;
        Ok(Entry::from_answer(key, answer))
    }

    /// Reads several keys at one moment, in any shards, and returns their entries in the same
    /// order. The read is always linearizable.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client.put("ada", "Ada").await?;
    /// let entries = client.get_many(["ada", "nobody"]).await?;
    /// assert!(entries[0].is_some() && entries[1].is_none());
    /// # Ok(()) }
    /// ```
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Entry>>> {
        let keys: Vec<Bytes> = keys.into_iter().map(owned).collect();
        let answers = self.raw().get_many(&keys).await?;
        let pairs = keys.into_iter().zip(answers);
        Ok(pairs
            .map(|(key, answer)| Entry::from_answer(key, answer))
            .collect())
    }

    /// Stores a value that does not expire, and returns its version.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let first = client.put("greeting", "hello").await?;
    /// let second = client.put(b"greeting", [0xff, 0x00]).await?;
    /// assert!(second > first);
    /// # Ok(()) }
    /// ```
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64> {
        self.put_with(key, value, PutOptions::new()).await
    }

    /// Stores a value with an expiry, flags or a condition, and returns its version. A condition
    /// that does not hold is an error.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::{Condition, PutOptions};
    ///
    /// let lock = PutOptions::new()
    ///     .condition(Condition::Absent)
    ///     .ttl(std::time::Duration::from_secs(600));
    /// client.put_with("lock", "ada", lock).await?;
    /// let second = client.put_with("lock", "bob", lock).await;
    /// assert!(second.is_err_and(|error| error.is_condition_failed()));
    /// # Ok(()) }
    /// ```
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Result<u64> {
        let answer = self
            .raw()
            .send(options.request(owned(key), owned(value)))
            .await?;
        if answer.applied {
            Ok(answer.version)
        } else {
            Err(Failure::condition_failed(answer.version).into())
        }
    }

    /// Like [`Client::put_with`], but returns the entry that the value has replaced.
    pub async fn put_return_previous(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Result<Option<Entry>> {
        let key = owned(key);
        let mut request = options.request(key.clone(), owned(value));
        request.return_previous = true;

        let answer = self.raw().send(request).await?;
        if !answer.applied {
            return Err(Failure::condition_failed(answer.version).into());
        }
        Ok(Entry::from_answer(key, previous_value(answer.previous)?))
    }

    /// Removes a key, and returns whether it had a value.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client.put("greeting", "hello").await?;
    /// assert!(client.delete("greeting").await?);
    /// assert!(!client.delete("greeting").await?);
    /// # Ok(()) }
    /// ```
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        let request = DeleteRequest {
            key: owned(key),
            ..Default::default()
        };
        Ok(self.raw().send(request).await?.deleted)
    }

    /// Removes a key if the condition holds. A condition that does not hold is an error.
    /// [`Condition::Absent`] fails with `INVALID_FIELD`.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::Condition;
    ///
    /// let mine = Condition::Version(client.put("lock", "ada").await?);
    /// client.delete_if("lock", mine).await?;
    /// assert!(
    ///     client
    ///         .delete_if("lock", mine)
    ///         .await
    ///         .is_err_and(|error| error.is_condition_failed())
    /// );
    /// # Ok(()) }
    /// ```
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, condition: Condition) -> Result<()> {
        let request = DeleteRequest {
            key: owned(key),
            condition: Some(condition.to_message()),
            ..Default::default()
        };
        let answer = self.raw().send(request).await?;
        // The condition can hold although nothing was deleted: version 0 matches a missing key.
        if answer.deleted || condition.holds_for(answer.version) {
            return Ok(());
        }
        Err(Failure::condition_failed(answer.version).into())
    }

    /// Like [`Client::delete`], but returns the entry that was removed.
    pub async fn delete_return_previous(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let key = owned(key);
        let request = DeleteRequest {
            key: key.clone(),
            return_previous: true,
            ..Default::default()
        };
        let answer = self.raw().send(request).await?;
        Ok(Entry::from_answer(key, previous_value(answer.previous)?))
    }

    /// Deletes the keys in a range, in all shards. A range without a start or an end needs
    /// [`DeleteRange::all`].
    pub fn delete_range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> DeleteRange {
        let first_step = KeyRange::of(range).map(|range| DeleteRangeRequest {
            start: range.start,
            end: range.end,
            ..Default::default()
        });
        DeleteRange::new(self.raw().clone(), first_step)
    }

    /// Deletes the keys that begin with a prefix. The empty prefix needs [`DeleteRange::all`].
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client.put("draft:1", "Dear Charles").await?;
    /// assert_eq!(client.delete_prefix("draft:").run().await?, 1);
    /// # Ok(()) }
    /// ```
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> DeleteRange {
        self.raw().delete_range(DeleteRangeRequest {
            prefix: owned(prefix),
            ..Default::default()
        })
    }

    /// Lets a key's value expire after `ttl`, counted from now. Returns the value's new version, or
    /// `None` if the key has no value.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let hour = std::time::Duration::from_secs(3600);
    /// client.put("session", "ada").await?;
    /// assert!(client.expire("session", hour).await?.is_some());
    /// assert!(client.persist("session").await?.is_some());
    /// # Ok(()) }
    /// ```
    pub async fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<u64>> {
        self.set_ttl(owned(key), Some(ttl), None).await
    }

    /// Like [`Client::expire`]. A condition that does not hold is an error.
    pub async fn expire_if(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Duration,
        condition: Condition,
    ) -> Result<Option<u64>> {
        self.set_ttl(owned(key), Some(ttl), Some(condition)).await
    }

    /// Removes a key's time to live. Returns the same as [`Client::expire`].
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<Option<u64>> {
        self.set_ttl(owned(key), None, None).await
    }

    /// Like [`Client::persist`]. A condition that does not hold is an error.
    pub async fn persist_if(
        &self,
        key: impl AsRef<[u8]>,
        condition: Condition,
    ) -> Result<Option<u64>> {
        self.set_ttl(owned(key), None, Some(condition)).await
    }

    async fn set_ttl(
        &self,
        key: Bytes,
        ttl: Option<Duration>,
        condition: Option<Condition>,
    ) -> Result<Option<u64>> {
        let mut request = expire_request(key, ttl);
        request.condition = condition.map(Condition::to_message);

        let answer = self.raw().send(request).await?;
        if answer.applied {
            Ok(Some(answer.version))
        } else if condition.is_none_or(|condition| condition.holds_for(answer.version)) {
            Ok(None)
        } else {
            Err(Failure::condition_failed(answer.version).into())
        }
    }

    /// Adds to the number that a key stores as decimal text, and returns the sum. A key without a
    /// value counts as 0. Fails with `NOT_A_NUMBER` or `INTEGER_OVERFLOW` if the value or the sum
    /// is no `i64`.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// assert_eq!(client.increment("visits", 5).await?, 5);
    /// assert_eq!(client.increment("visits", -2).await?, 3);
    /// # Ok(()) }
    /// ```
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64> {
        let request = IncrementRequest {
            key: owned(key),
            delta,
            ..Default::default()
        };
        Ok(self.raw().send(request).await?.value)
    }

    /// Like [`Client::increment`]. If this creates the key, it expires after `ttl`. A key that
    /// exists keeps its expiry.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let this_hour = client
    ///     .increment_with_ttl("requests:ada", 1, std::time::Duration::from_secs(3600))
    ///     .await?;
    /// assert!(this_hour <= 100, "too many requests");
    /// # Ok(()) }
    /// ```
    pub async fn increment_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        ttl: Duration,
    ) -> Result<i64> {
        let request = IncrementRequest {
            key: owned(key),
            delta,
            ttl_ms: ttl_ms(ttl),
            request_id: None,
        };
        Ok(self.raw().send(request).await?.value)
    }

    /// Applies several writes, either all or none, and returns a result for each. The keys may be
    /// in any shards; a common hash tag makes the batch faster. A condition that does not hold is
    /// an error.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::{Batch, BatchResult};
    ///
    /// let batch = Batch::new()
    ///     .put("{ada}.name", "Ada")
    ///     .delete("{ada}.draft")
    ///     .increment("{ada}.edits", 1);
    /// assert_eq!(
    ///     client.batch(batch).await?[2],
    ///     BatchResult::Increment { value: 1 }
    /// );
    /// # Ok(()) }
    /// ```
    pub async fn batch(&self, batch: Batch) -> Result<Vec<BatchResult>> {
        batch.send(self.raw()).await
    }

    /// Makes comparisons, and then runs one of two lists of operations, as one atomic step. The
    /// keys may be in any shards.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::{Compare, Operation, Transaction, TransactionOutcome};
    ///
    /// client.put("{order7}.state", "open").await?;
    /// let pay = Transaction::new()
    ///     .when(Compare::value_equals("{order7}.state", "open"))
    ///     .then(Operation::put("{order7}.state", "paid"))
    ///     .otherwise(Operation::get("{order7}.state"));
    /// match client.transact(pay).await? {
    ///     TransactionOutcome::Succeeded(_) => {}
    ///     TransactionOutcome::Failed(found) => panic!("the order is not open: {found:?}"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn transact(&self, transaction: Transaction) -> Result<TransactionOutcome> {
        transaction.send(self.raw()).await
    }

    /// Reads the keys in a range, from all shards, in byte order.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// for day in ["day:01", "day:02", "day:03"] {
    ///     client.put(day, "sunny").await?;
    /// }
    /// assert_eq!(client.scan("day:01".."day:03").collect().await?.len(), 2);
    /// assert_eq!(client.scan("day:01"..="day:03").collect().await?.len(), 3);
    /// # Ok(()) }
    /// ```
    pub fn scan<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> Scan {
        Scan::of_range(self.raw().clone(), KeyRange::of(range), self.consistency())
    }

    /// Reads the keys that begin with a prefix, from all shards, in byte order. The empty prefix
    /// selects all keys.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// client.put("user:ada", "Ada").await?;
    /// let mut users = client.scan_prefix("user:").limit(100);
    /// while let Some(entry) = users.next().await? {
    ///     assert_eq!(entry.value, "Ada");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Scan {
        Scan::of_prefix(self.raw().clone(), owned(prefix), self.consistency())
    }

    /// Watches the keys that begin with a prefix. The watch sees every change that is made after
    /// this method has returned.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::Event;
    ///
    /// let mut watch = client.watch("user:").await?;
    /// client.put("user:ada", "Ada").await?;
    /// assert!(matches!(&watch.next().await?[0], Event::Put(entry) if entry.value == "Ada"));
    /// # Ok(()) }
    /// ```
    pub async fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch> {
        self.watch_from(prefix, "").await
    }

    /// Continues an earlier watch with the same prefix at its [`Watch::position`]. Fails with
    /// `HISTORY_PURGED`, here or in [`Watch::next`], if the cluster no longer has the changes since
    /// then.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let position = client.watch("user:").await?.position().to_owned();
    /// client
    ///     .put("user:ada", "written while nobody watched")
    ///     .await?;
    /// let missed = client.watch_from("user:", &position).await?.next().await?;
    /// assert_eq!(missed[0].key(), "user:ada");
    /// # Ok(()) }
    /// ```
    pub async fn watch_from(&self, prefix: impl AsRef<[u8]>, position: &str) -> Result<Watch> {
        let request = WatchRequest {
            prefix: owned(prefix),
            position: position.to_owned(),
            ..Default::default()
        };
        Watch::open(self.raw(), request).await
    }

    /// Like [`Client::watch`], for exactly one key.
    pub async fn watch_key(&self, key: impl AsRef<[u8]>) -> Result<Watch> {
        self.watch_key_from(key, "").await
    }

    /// Like [`Client::watch_from`], for exactly one key.
    pub async fn watch_key_from(&self, key: impl AsRef<[u8]>, position: &str) -> Result<Watch> {
        let request = WatchRequest {
            key: Some(owned(key)),
            position: position.to_owned(),
            ..Default::default()
        };
        Watch::open(self.raw(), request).await
    }
}
