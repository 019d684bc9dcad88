//! Writes keys in batches: one batch at a time for each shard, and all shards in parallel.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use cirrus_client::v1::{
    BatchRequest, PutRequest, WriteCondition, WriteOperation, write_condition, write_operation,
};
use cirrus_client::{Advice, Client, ClientError};
use cirrus_proto::{Reason, ShardMap};
use futures::future::try_join_all;

use super::absent_keys;
use super::source::{Content, Sink, Stored};
use crate::moments::now_ms;
use crate::output::cell;

/// Maximum number of operations in a batch, and maximum total size of their keys and values. A
/// larger pair gets its own batch.
const BATCH_OPERATIONS: usize = 512;
const BATCH_BYTES: usize = 512 * 1024;

/// A key and its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) flags: u32,
    /// Unix time; 0 if the value never expires.
    pub(super) expires_at_ms: u64,
}

impl Content for Pair {
    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    fn name(&self) -> String {
        if self.key.is_empty() {
            "the empty key".to_owned()
        } else {
            format!("key {}", cell(&self.key))
        }
    }
}

impl Pair {
    /// Returns the request that stores the pair; `None` if it has expired.
    pub(super) fn request(&self, condition: Option<write_condition::Kind>) -> Option<PutRequest> {
        let ttl_ms = match self.expires_at_ms {
            0 => 0,
            at => at.checked_sub(now_ms()).filter(|left| *left > 0)?,
        };
        Some(PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            flags: self.flags,
            ttl_ms,
            condition: condition.map(|kind| WriteCondition { kind: Some(kind) }),
            request_id: None,
        })
    }
}

/// Stores keys in a cluster.
pub(super) struct Keys {
    client: Client,
    if_absent: bool,
}

/// An entry's number, and its pair.
pub(super) type Numbered = (u64, Pair);

impl Keys {
    pub(super) fn new(client: Client, if_absent: bool) -> Self {
        Keys { client, if_absent }
    }

    /// Writes the pairs of one shard in order. If a key occurs twice, its last value remains.
    async fn store_in_order(&self, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        let mut batches = batches(pairs);
        while let Some(mut batch) = next_batch(&mut batches, self.client.raw().shard_map()) {
            let requests: Vec<PutRequest> = batch
                .iter()
                .filter_map(|(_, pair)| pair.request(None))
                .collect();
            let alive = requests.len() as u64;
            let expired = (batch.len() - requests.len()) as u64;
            match self.put(requests).await {
                Ok(()) => {
                    stored.stored += alive;
                    stored.expired += expired;
                }
                Err(error) if !is_refused(&error) => return Err(error),
                Err(error) if batch.len() == 1 => {
                    for (number, pair) in batch {
                        stored.refuse(number, &pair, error.clone());
                    }
                }
                // One of the pairs cannot be stored, so the cluster has stored none. Halve the
                // batch until that pair is alone.
                Err(_) => {
                    let second = batch.split_off(batch.len() / 2);
                    batches.extend([second, batch]);
                }
            }
        }
        Ok(stored)
    }

    async fn put(&self, mut requests: Vec<PutRequest>) -> Result<(), ClientError> {
        match (requests.pop(), requests.is_empty()) {
            (None, _) => Ok(()),
            // Send a single pair as a put. The error of a batch would also name the operation's
            // number, which means nothing to the user.
            (Some(only), true) => self.client.raw().send(only).await.map(drop),
            (Some(last), false) => {
                requests.push(last);
                let operation = |put| WriteOperation {
                    operation: Some(write_operation::Operation::Put(put)),
                };
                self.client
                    .raw()
                    .send(BatchRequest {
                        operations: requests.into_iter().map(operation).collect(),
                        request_id: None,
                    })
                    .await
                    .map(drop)
            }
        }
    }

    /// Groups the pairs by shard, so that no batch needs locks, and writes to all shards in
    /// parallel.
    async fn store_by_shard(&self, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
        let map = self
            .client
            .raw()
            .shard_map()
            .unwrap_or_else(|| ShardMap::even(1));
        let mut shards: BTreeMap<u32, Vec<Numbered>> = BTreeMap::new();
        for (number, pair) in pairs {
            shards
                .entry(map.shard_of(&pair.key))
                .or_default()
                .push((number, pair));
        }
        let store = |pairs| async move {
            match self.if_absent {
                true => absent_keys::store(&self.client, pairs).await,
                false => self.store_in_order(pairs).await,
            }
        };
        let mut stored = Stored::default();
        for shard in try_join_all(shards.into_values().map(store)).await? {
            stored.add(shard);
        }
        Ok(stored)
    }
}

impl Sink<Pair> for Keys {
    async fn store(&self, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
        if !self.if_absent {
            return self.store_by_shard(pairs).await;
        }
        // If a key occurs several times, keep its first value that can be stored. Therefore store
        // each repeated key in a later round.
        let mut stored = Stored::default();
        let mut left = pairs;
        while !left.is_empty() {
            let mut keys = HashSet::new();
            let (first, again) = left
                .into_iter()
                .partition(|(_, pair)| keys.insert(pair.key.clone()));
            stored.add(self.store_by_shard(first).await?);
            left = again;
        }
        Ok(stored)
    }
}

/// Returns whether the request itself is wrong. Sending it again would not help.
pub(super) fn is_refused(error: &ClientError) -> bool {
    // Below feature level 3, a split can separate a batch's keys. If it had been stored before
    // that, it would have got its reply again.
    let had_no_effect = !error.outcome_unknown || error.reason() == Some(Reason::CrossShard);
    had_no_effect
        && error
            .reason()
            .is_some_and(|reason| reason.advice() == Advice::FixRequest)
}

/// Splits pairs into batches. The last batch comes first, so that `pop` returns them in order.
pub(super) fn batches(pairs: Vec<Numbered>) -> Vec<Vec<Numbered>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (number, pair) in pairs {
        if !batch.is_empty()
            && (batch.len() == BATCH_OPERATIONS || bytes + pair.bytes() > BATCH_BYTES)
        {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        bytes += pair.bytes();
        batch.push((number, pair));
    }
    batches.push(batch);
    batches.reverse();
    batches
}

/// Takes the next batch. If a split has separated its keys in the meantime, takes only those in the
/// shard of the first.
pub(super) fn next_batch(
    batches: &mut Vec<Vec<Numbered>>,
    map: Option<ShardMap>,
) -> Option<Vec<Numbered>> {
    let batch = batches.pop()?;
    let shard_of = |(_, pair): &Numbered| map.as_ref().map(|map| map.shard_of(&pair.key));
    let first = batch.first().and_then(shard_of);
    let (batch, rest): (Vec<_>, Vec<_>) =
        batch.into_iter().partition(|pair| shard_of(pair) == first);
    batches.extend((!rest.is_empty()).then_some(rest));
    Some(batch)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_batch_from_before_a_split_becomes_one_batch_for_each_shard() {
        let pairs = (0..100).map(|number| {
            (
                number,
                Pair {
                    key: format!("key{number}").into(),
                    ..Pair::default()
                },
            )
        });
        let mut batches = batches(pairs.collect());
        let taken: Vec<_> =
            std::iter::from_fn(|| next_batch(&mut batches, Some(ShardMap::even(3)))).collect();
        assert_eq!((taken.len(), taken.concat().len()), (3, 100));
        assert!(
            taken
                .iter()
                .all(|batch| batch.is_sorted_by_key(|(number, _)| number))
        );
    }

    #[test]
    fn batches_are_bounded_and_keep_the_order() {
        let pair = |bytes: usize| Pair {
            value: vec![0; bytes].into(),
            ..Pair::default()
        };
        let sizes = |pairs: Vec<Pair>| {
            let mut batches = batches(
                pairs
                    .into_iter()
                    .enumerate()
                    .map(|(at, pair)| (at as u64, pair))
                    .collect(),
            );
            batches.reverse();
            let numbers: Vec<u64> = batches
                .iter()
                .flatten()
                .map(|(number, _)| *number)
                .collect();
            assert!(numbers.is_sorted());
            batches.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(vec![pair(1); 1100]), [512, 512, 76]);
        assert_eq!(
            sizes(vec![pair(300_000), pair(300_000), pair(9_000_000), pair(1)]),
            [1, 1, 1, 1]
        );
    }

    #[test]
    fn what_has_expired_is_not_sent() {
        let expiring = |expires_at_ms| {
            Pair {
                expires_at_ms,
                ..Pair::default()
            }
            .request(None)
        };
        assert_eq!(expiring(0).unwrap().ttl_ms, 0);
        assert!(expiring(1).is_none() && expiring(now_ms()).is_none());
        let left = expiring(now_ms() + 60_000).unwrap().ttl_ms;
        assert!((1..=60_000).contains(&left), "{left}");
    }
}
