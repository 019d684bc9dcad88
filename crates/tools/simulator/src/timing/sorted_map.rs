//! Random operations on keys must answer as a sorted map does: on one shard, on eight, and during
//! the splits and failovers in between.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::{Client, ClientConfig};
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::{self, write_operation};

use super::SHARD;
use super::cluster::Cluster;
use super::planned_changes::split_into;
use crate::progress::PATIENCE;

/// Keys without a hash tag, with a tag at their start, and with one further on.
const PREFIXES: [&str; 4] = ["a/", "b/", "{ada}/", "b/{bob}/"];
const KEYS_PER_PREFIX: usize = 12;
/// More than two steps of a deletion.
const BULK_KEYS: u64 = 1100;
/// Longer than any run, so that no value expires.
const TTL_MS: u64 = 86_400_000;
const CALM_TIME: Duration = Duration::from_secs(1);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Each request outlasts the faults, so that its outcome is known.
    let config = ClientConfig {
        timeout: PATIENCE,
        ..cluster.client_config()
    };
    let client = cluster.block_on(Client::connect(config))??;

    let is_running = Rc::new(Cell::new(true));
    let model = Model {
        client: client.clone(),
        entries: BTreeMap::new(),
    };
    let checking = cluster.spawn(model.check_while(is_running.clone()));

    for shard_count in [2, 8] {
        cluster.run_for(CALM_TIME)?;
        let first_step = cluster.block_on(begin_deletion(client.clone()))??;

        let leader = cluster.leader_of(SHARD)?;
        cluster.kill(leader, true);
        cluster.run_for(3 * CALM_TIME)?;
        cluster.start_again(&[leader])?;
        cluster.block_on(split_into(client.clone(), shard_count))??;

        cluster.block_on(finish_deletion(client.clone(), first_step))??;
    }
    cluster.run_for(CALM_TIME)?;

    is_running.set(false);
    let operations = cluster.block_on(checking)???;
    cluster.note(&format!("{operations} operations have matched the map"));
    ensure!(operations >= 100, "only {operations} operations have run");
    Ok(())
}

struct DeletionStep {
    request: v1::DeleteRangeRequest,
    response: v1::DeleteRangeResponse,
}

/// Writes many keys, and takes the first step of their deletion.
async fn begin_deletion(client: Client) -> Result<DeletionStep> {
    let mut batch = v1::BatchRequest::default();
    for number in 0..BULK_KEYS {
        let put = v1::PutRequest {
            key: format!("~bulk/{number}").into(),
            ..Default::default()
        };
        let operation = Some(write_operation::Operation::Put(put));
        batch.operations.push(v1::WriteOperation { operation });
    }
    client.raw().send(batch).await?;

    let request_id = v1::RequestId {
        client_id: rand::random::<u64>().to_string().into(),
        sequence: 1,
        ..Default::default()
    };
    let request = v1::DeleteRangeRequest {
        prefix: "~bulk/".into(),
        request_id: Some(request_id),
        ..Default::default()
    };
    let response = client.raw().send(request.clone()).await?;
    Ok(DeletionStep { request, response })
}

/// Checks that the first step's id and cursor are still valid.
async fn finish_deletion(client: Client, first: DeletionStep) -> Result<()> {
    let repeated = client.raw().send(first.request.clone()).await?;
    ensure!(
        repeated == first.response,
        "the step ran again: {repeated:?}"
    );

    let rest = v1::DeleteRangeRequest {
        cursor: first.response.cursor,
        request_id: None,
        ..first.request
    };
    let deleted = first.response.deleted + client.raw().delete_range(rest).run().await?;
    ensure!(deleted == BULK_KEYS, "{deleted} keys were deleted");
    Ok(())
}

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    value: Bytes,
    has_ttl: bool,
}

impl Entry {
    fn of(response: v1::GetResponse) -> Option<Entry> {
        response.found.then_some(Entry {
            value: response.value,
            has_ttl: response.expires_at_ms != 0,
        })
    }
}

struct Model {
    client: Client,
    entries: BTreeMap<Bytes, Entry>,
}

fn random_prefix() -> &'static str {
    PREFIXES[rand::random_range(0..PREFIXES.len())]
}

fn random_key() -> Bytes {
    let number = rand::random_range(0..KEYS_PER_PREFIX);
    format!("{}{number}", random_prefix()).into()
}

/// Returns the scan of a prefix, or of a range that may be empty.
fn random_scan() -> v1::ScanRequest {
    let mut request = v1::ScanRequest {
        reverse: rand::random(),
        ..Default::default()
    };
    if rand::random() {
        request.prefix = random_prefix().into();
    } else {
        request.start = random_key();
        request.end = random_key();
    }
    request
}

impl Model {
    /// Returns the number of operations.
    async fn check_while(mut self, is_running: Rc<Cell<bool>>) -> Result<usize> {
        let mut operations = 0;
        while is_running.get() {
            match rand::random_range(0..20) {
                0 => self.delete_range().await?,
                1 => self.delete().await?,
                2..=3 => self.expire().await?,
                4..=5 => self.get_many().await?,
                6..=9 => self.scan().await?,
                _ => self.put().await?,
            }
            operations += 1;
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..20))).await;
        }
        Ok(operations)
    }

    async fn put(&mut self) -> Result<()> {
        let request = v1::PutRequest {
            key: random_key(),
            value: rand::random::<u32>().to_string().into(),
            ttl_ms: if rand::random() { TTL_MS } else { 0 },
            keep_ttl: rand::random(),
            return_previous: true,
            ..Default::default()
        };
        let response = self.client.raw().send(request.clone()).await?;
        self.check_entry(
            &request.key,
            *response.previous.context("no previous value")?,
        )?;

        let has_ttl = match self.entries.get(&request.key) {
            Some(previous) if request.keep_ttl => previous.has_ttl,
            _ => request.ttl_ms != 0,
        };
        let value = request.value;
        self.entries.insert(request.key, Entry { value, has_ttl });
        Ok(())
    }

    async fn delete(&mut self) -> Result<()> {
        let key = random_key();
        let request = v1::DeleteRequest {
            key: key.clone(),
            return_previous: true,
            ..Default::default()
        };
        let response = self.client.raw().send(request).await?;
        self.check_entry(&key, *response.previous.context("no previous value")?)?;
        self.entries.remove(&key);
        Ok(())
    }

    async fn expire(&mut self) -> Result<()> {
        let key = random_key();
        let has_ttl = rand::random();
        let expiry = if has_ttl {
            Expiry::TtlMs(TTL_MS)
        } else {
            Expiry::Persist(true)
        };
        let request = v1::ExpireRequest {
            key: key.clone(),
            expiry: Some(expiry),
            ..Default::default()
        };
        let response = self.client.raw().send(request).await?;

        let entry = self.entries.get_mut(&key);
        ensure!(response.applied == entry.is_some(), "{key:?}: {response:?}");
        if let Some(entry) = entry {
            entry.has_ttl = has_ttl;
        }
        Ok(())
    }

    async fn get_many(&self) -> Result<()> {
        let keys = [random_key(), random_key(), random_key()];
        let responses = self.client.raw().get_many(&keys).await?;
        ensure!(responses.len() == keys.len(), "{responses:?}");
        for (key, response) in keys.iter().zip(responses) {
            self.check_entry(key, response)?;
        }
        Ok(())
    }

    /// Counts a range, and reads some keys from a cursor in it.
    async fn scan(&self) -> Result<()> {
        let mut request = random_scan();
        let mut expected = self.keys_of(&request);
        let count = self.client.raw().count(request.clone()).await?;
        ensure!(count == expected.len() as u64, "{request:?} counts {count}");

        if !expected.is_empty() && rand::random() {
            expected.drain(..rand::random_range(0..expected.len()));
            request.cursor = expected[0].clone();
        }
        request.limit = rand::random_range(1..20);
        expected.truncate(request.limit as usize);

        let pairs = self.client.raw().scan(request.clone()).collect().await?;
        let found: Vec<Bytes> = pairs.into_iter().map(|pair| pair.key).collect();
        ensure!(
            found == expected,
            "{request:?}: {found:?}, not {expected:?}"
        );
        Ok(())
    }

    async fn delete_range(&mut self) -> Result<()> {
        let scan = random_scan();
        let keys = self.keys_of(&scan);
        let request = v1::DeleteRangeRequest {
            start: scan.start,
            end: scan.end,
            prefix: scan.prefix,
            ..Default::default()
        };
        let deleted = self.client.raw().delete_range(request).run().await?;

        ensure!(
            deleted == keys.len() as u64,
            "deleted {deleted} of {keys:?}"
        );
        self.entries.retain(|key, _| !keys.contains(key));
        Ok(())
    }

    fn keys_of(&self, scan: &v1::ScanRequest) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> = self.entries.keys().cloned().collect();
        keys.retain(|key| {
            key.starts_with(&scan.prefix)
                && *key >= scan.start
                && (scan.end.is_empty() || *key < scan.end)
        });
        if scan.reverse {
            keys.reverse();
        }
        keys
    }

    fn check_entry(&self, key: &Bytes, response: v1::GetResponse) -> Result<()> {
        let found = Entry::of(response);
        let expected = self.entries.get(key);
        ensure!(
            found.as_ref() == expected,
            "{key:?} is {found:?}, not {expected:?}"
        );
        Ok(())
    }
}
