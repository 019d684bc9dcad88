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

use super::keys::{
    Numbered, Pair, batches, is_refused, next_batch, push_halves, unexpired_requests,
};
use super::source::{Effect, Stored};

/// In batches of up to this size, all keys are written at the same time, each with its own request.
const SINGLE_KEYS: usize = 32;

/// Writes pairs of one shard. All keys must be different.
pub(super) async fn store(client: &Client, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
    let mut stored = Stored::default();
    let mut batches = batches(pairs);
    while let Some(batch) = next_batch(&mut batches, client.raw().shard_map()) {
        if batch.len() <= SINGLE_KEYS {
            stored.add(store_separately(client, batch).await?);
            continue;
        }

        let requests = unexpired_requests(&batch);
        let unexpired = requests.len() as u64;
        let expired = (batch.len() - requests.len()) as u64;
        if put_if_all_are_absent(client, &requests).await? {
            stored.stored += unexpired;
            stored.expired += expired;
        } else if are_all_present(client, &requests).await? {
            stored.existing += unexpired;
            stored.expired += expired;
        } else {
            // Only some of the keys exist, or one of them cannot be stored.
            push_halves(&mut batches, batch);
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

    let compare_version = |request: &PutRequest| Compare {
        key: request.key.clone(),
        operator: operator.into(),
        target: Some(compare::Target::Version(0)),
    };
    let transaction = TransactRequest {
        compare: requests.iter().map(compare_version).collect(),
        success,
        ..TransactRequest::default()
    };

    match client.raw().send(transaction).await {
        Ok(answer) => Ok(answer.succeeded),
        // The batch is then halved, until the pair that cannot be stored gets its own request.
        Err(error) if is_refused(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Writes all pairs at the same time, each with its own request.
async fn store_separately(client: &Client, pairs: Vec<Numbered>) -> Result<Stored, ClientError> {
    let puts = pairs.iter().map(|(_, pair)| put_if_absent(client, pair));
    let outcomes = join_all(puts).await;

    let mut stored = Stored::default();
    for ((number, pair), outcome) in pairs.into_iter().zip(outcomes) {
        stored.record(number, &pair, outcome)?;
    }
    Ok(stored)
}

async fn put_if_absent(client: &Client, pair: &Pair) -> Result<Effect, ClientError> {
    let Some(request) = pair.request(Some(write_condition::Kind::IfAbsent(true))) else {
        return Ok(Effect::Expired);
    };
    let answer = client.raw().send(request).await?;
    if answer.applied {
        Ok(Effect::Written)
    } else {
        Ok(Effect::Existing)
    }
}
