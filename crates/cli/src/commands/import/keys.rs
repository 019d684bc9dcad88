//! Writes keys in batches: one batch at a time for each shard, and all shards in parallel.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use cirrus_client::v1::{
    BatchRequest, PutRequest, WriteCondition, WriteOperation, write_condition, write_operation,
};
use cirrus_client::{Advice, Client, ClientError};
use cirrus_proto::ShardMap;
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
        // In both fields, 0 means that the value never expires.
        let mut ttl_ms = 0;
        if self.expires_at_ms != 0 {
            let now_ms = now_ms();
            if self.expires_at_ms <= now_ms {
                return None;
            }
            ttl_ms = self.expires_at_ms - now_ms;
        }

        Some(PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            flags: self.flags,
            ttl_ms,
            condition: condition.map(|kind| WriteCondition { kind: Some(kind) }),
            ..Default::default()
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
        while let Some(batch) = next_batch(&mut batches, self.client.raw().shard_map()) {
            let requests = unexpired_requests(&batch);
            let unexpired = requests.len() as u64;
            let expired = (batch.len() - requests.len()) as u64;

            match self.put(requests).await {
                Ok(()) => {
                    stored.stored += unexpired;
                    stored.expired += expired;
                }
                Err(error) if !is_refused(&error) => return Err(error),
                Err(error) if batch.len() == 1 => {
                    let (number, pair) = &batch[0];
                    stored.refuse(*number, pair, error);
                }
                // One of the pairs cannot be stored, so the cluster has stored none. Halve the
                // batch until that pair is alone.
                Err(_) => push_halves(&mut batches, batch),
            }
        }
        Ok(stored)
    }

    /// Sends the puts as one request.
    async fn put(&self, mut requests: Vec<PutRequest>) -> Result<(), ClientError> {
        if requests.is_empty() {
            return Ok(());
        }

        // Send a single pair as a put. The error of a batch would also name the operation's number,
        // which means nothing to the user.
        if requests.len() == 1 {
            let request = requests.remove(0);
            self.client.raw().send(request).await?;
            return Ok(());
        }

        let operation = |put| WriteOperation {
            operation: Some(write_operation::Operation::Put(put)),
        };
        let batch = BatchRequest {
            operations: requests.into_iter().map(operation).collect(),
            request_id: None,
        };
        self.client.raw().send(batch).await?;
        Ok(())
    }

    /// Groups the pairs by shard, so that no batch needs locks, and writes to all shards in
    /// parallel.
    async fn store_by_shard(&self, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
        // If the client does not know the shards yet, all pairs form one group.
        let known_map = self.client.raw().shard_map();
        let map = known_map.unwrap_or_else(|| ShardMap::even(1));
        let mut groups: BTreeMap<u32, Vec<Numbered>> = BTreeMap::new();
        for (number, pair) in pairs {
            let shard_id = map.shard_of(&pair.key);
            groups.entry(shard_id).or_default().push((number, pair));
        }

        let writes = groups.into_values().map(|group| self.store_in_shard(group));
        let mut stored = Stored::default();
        for stored_in_shard in try_join_all(writes).await? {
            stored.add(stored_in_shard);
        }
        Ok(stored)
    }

    async fn store_in_shard(&self, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
        if self.if_absent {
            absent_keys::store(&self.client, pairs).await
        } else {
            self.store_in_order(pairs).await
        }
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
        let mut waiting = pairs;
        while !waiting.is_empty() {
            let round = take_distinct_keys(&mut waiting);
            stored.add(self.store_by_shard(round).await?);
        }
        Ok(stored)
    }
}

/// Removes the first pair of each key, and returns these pairs in their order.
fn take_distinct_keys(pairs: &mut Vec<Numbered>) -> Vec<Numbered> {
    let mut seen_keys = HashSet::new();
    let is_first = |(_, pair): &mut Numbered| seen_keys.insert(pair.key.clone());
    pairs.extract_if(.., is_first).collect()
}

/// Returns an unconditional put for each pair that has not expired.
pub(super) fn unexpired_requests(batch: &[Numbered]) -> Vec<PutRequest> {
    batch
        .iter()
        .filter_map(|(_, pair)| pair.request(None))
        .collect()
}

/// Returns whether the request itself is wrong, and had no effect. Sending it again would not help.
pub(super) fn is_refused(error: &ClientError) -> bool {
    let Some(reason) = error.reason() else {
        return false;
    };

    !error.outcome_unknown && reason.advice() == Advice::FixRequest
}

/// Splits pairs into batches. The last batch comes first, so that `pop` returns them in order.
pub(super) fn batches(pairs: Vec<Numbered>) -> Vec<Vec<Numbered>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (number, pair) in pairs {
        let fits = batch.len() < BATCH_OPERATIONS && bytes + pair.bytes() <= BATCH_BYTES;
        if !fits && !batch.is_empty() {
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
/// shard of its first key, and leaves the others as the next batch.
pub(super) fn next_batch(
    batches: &mut Vec<Vec<Numbered>>,
    map: Option<ShardMap>,
) -> Option<Vec<Numbered>> {
    let batch = batches.pop()?;
    let (Some(map), Some((_, first_pair))) = (map, batch.first()) else {
        return Some(batch);
    };

    let shard_id = map.shard_of(&first_pair.key);
    let (in_shard, elsewhere): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .partition(|(_, pair)| map.shard_of(&pair.key) == shard_id);
    if !elsewhere.is_empty() {
        batches.push(elsewhere);
    }
    Some(in_shard)
}

/// Puts a batch back as two halves. The first half is taken next.
pub(super) fn push_halves(batches: &mut Vec<Vec<Numbered>>, mut batch: Vec<Numbered>) {
    let second_half = batch.split_off(batch.len() / 2);
    batches.push(second_half);
    batches.push(batch);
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
