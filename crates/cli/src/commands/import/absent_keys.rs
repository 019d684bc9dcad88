//! Writes the keys that have no value yet, and leaves all other keys unchanged.
//!
//! When an interrupted import is repeated, the cluster already has the first keys, and lacks all
//! later ones. For most batches, two transactions are therefore enough. The first writes the batch
//! if none of its keys exists. If it wrote nothing, the second checks whether all of the keys
//! exist. A batch that contains both kinds of keys is halved until each part contains only one
//! kind, or is small.

use cirrus_client::v1::{
    Compare, PutRequest, TransactOperation, TransactRequest, compare, transact_operation,
    write_condition,
};
use cirrus_client::{Client, ClientError};
use futures::future::join_all;

use super::keys::{Numbered, batches, is_refused, next_batch};
use super::source::Stored;

/// In batches of up to this size, all keys are written at the same time, each with its own request.
const SINGLE_KEYS: usize = 32;

/// Writes pairs of one shard. All keys must be different.
pub(super) async fn store(client: &Client, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
    let mut stored = Stored::default();
    let mut batches = batches(pairs);
    while let Some(mut batch) = next_batch(&mut batches, client.raw().shard_map()) {
        if batch.len() <= SINGLE_KEYS {
            stored.add(one_by_one(client, batch).await?);
            continue;
        }
        let requests: Vec<PutRequest> = batch
            .iter()
            .filter_map(|(_, pair)| pair.request(None))
            .collect();
        let alive = requests.len() as u64;
        let expired = (batch.len() - requests.len()) as u64;
        if put_if_all_are_absent(client, &requests).await? {
            stored.stored += alive;
            stored.expired += expired;
        } else if are_all_present(client, &requests).await? {
            stored.existing += alive;
            stored.expired += expired;
        } else {
            let second = batch.split_off(batch.len() / 2);
            batches.extend([second, batch]);
        }
    }
    Ok(stored)
}

/// Writes all keys and returns true. If any key has a value or cannot be stored, writes none and
/// returns false.
async fn put_if_all_are_absent(
    client: &Client,
    requests: &[PutRequest],
) -> Result<bool, ClientError> {
    let put = |request: &PutRequest| TransactOperation {
        operation: Some(transact_operation::Operation::Put(request.clone())),
    };
    let success = requests.iter().map(put).collect();
    transact(client, compare::Operator::Equal, requests, success).await
}

async fn are_all_present(client: &Client, requests: &[PutRequest]) -> Result<bool, ClientError> {
    transact(client, compare::Operator::Greater, requests, Vec::new()).await
}

/// Compares the version of each key with 0, which is the version of a key without a value. If
/// `operator` holds for all keys, runs the operations in `success`, and returns true.
async fn transact(
    client: &Client,
    operator: compare::Operator,
    requests: &[PutRequest],
    success: Vec<TransactOperation>,
) -> Result<bool, ClientError> {
    if requests.is_empty() {
        return Ok(true);
    }
    let compare = |request: &PutRequest| Compare {
        key: request.key.clone(),
        operator: operator.into(),
        target: Some(compare::Target::Version(0)),
    };
    let compare = requests.iter().map(compare).collect();
    match client
        .raw()
        .send(TransactRequest {
            compare,
            success,
            ..TransactRequest::default()
        })
        .await
    {
        Ok(answer) => Ok(answer.succeeded),
        Err(error) if is_refused(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn one_by_one(client: &Client, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
    let put = |(number, pair): Numbered| async move {
        let answer = match pair.request(Some(write_condition::Kind::IfAbsent(true))) {
            None => None,
            Some(request) => Some(client.raw().send(request).await),
        };
        (number, pair, answer)
    };
    let mut stored = Stored::default();
    for (number, pair, answer) in join_all(pairs.into_iter().map(put)).await {
        match answer {
            None => stored.expired += 1,
            Some(Ok(answer)) if answer.applied => stored.stored += 1,
            Some(Ok(_)) => stored.existing += 1,
            Some(Err(error)) if is_refused(&error) => stored.refuse(number, &pair, error),
            Some(Err(error)) => return Err(error),
        }
    }
    Ok(stored)
}
