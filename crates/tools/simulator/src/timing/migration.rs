//! All nodes start on the data of an earlier release, and lose power while they migrate it.
//!
//! A simulation has only today's program, so the scenario ages the stored data itself: it lowers
//! the feature level, and removes the tag index. `tests/stored_data` has the releases' real files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::{Batch, Client};
use cirrus_kv::ShardHead;
use cirrus_kv::tables::tag_keys;
use cirrus_platform::Disk;
use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::feature_level::{MIN, UNKNOWN};
use cirrus_proto::internal::v1::{
    Effect, NodeIdentity, Proposal, StoredCluster, StoredHead, Table, TagIndexState, effect,
};
use cirrus_storage::{replace_file, seal, unseal};
use cirrus_tests::replicas::verify_identical;
use futures::TryStreamExt as _;
use prost::Message as _;

use super::STOPS_WITHIN;
use super::cluster::{Cluster, NODES};
use crate::host::DATA_DIR;
use crate::progress::PATIENCE;
use crate::randomness::Dice;

const OLD_LEVEL: u32 = MIN - 1;
const USERS: [&str; 4] = ["ada", "bob", "eve", "zoe"];
/// More than one step of the index's backfill.
const KEYS_PER_USER: u64 = 300;
const POWER_CUTS: usize = 6;
/// Between two power cuts. The cuts then spread over the few seconds that the migration takes.
const PAUSE_MS_MAX: u64 = 1000;
/// A simulated store's file begins with a checksum of so many bytes.
const CHECKSUM_BYTES: usize = 4;

pub(super) fn run(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let client = cluster.connect()?;
    cluster.block_on(write_users(client))??;
    // All replicas must stop at the same entry, or they would differ after the ageing.
    cluster.run_for(Duration::from_secs(5))?;
    cluster.stop(&NODES, STOPS_WITHIN)?;
    for id in NODES {
        age_directory(&*cluster.host(id).disk.mount())?;
    }

    let mut dice = Dice::new(seed, "power cuts");
    cluster.switch_on(&NODES)?;
    for _ in 0..POWER_CUTS {
        let pause_ms = dice.within(0..=PAUSE_MS_MAX);
        cluster.run_for(Duration::from_millis(pause_ms))?;
        let id = dice.one_of(&NODES);
        cluster.kill(id, true);
        cluster.switch_on(&[id])?;
    }

    cluster.within(PATIENCE, "all nodes have migrated", |cluster| {
        NODES.iter().all(|id| has_migrated(cluster, *id))
    })?;
    for id in NODES {
        let identity = read_identity(&cluster.host(id).disk.peek(&identity_path())?)?;
        ensure!(identity.feature_level == MIN, "node {id} has {identity:?}");
    }
    let client = cluster.connect()?;
    cluster.block_on(check_users(client))?
}

/// Writes keys that only the tag index connects with their users.
async fn write_users(client: Client) -> Result<()> {
    for user in USERS {
        let mut batch = Batch::new();
        for number in 0..KEYS_PER_USER {
            batch = batch.put(format!("orders/{number}/{{{user}}}"), "");
        }
        client.batch(batch).await?;
    }
    Ok(())
}

async fn check_users(client: Client) -> Result<()> {
    let mut listed: Vec<Bytes> = client.list_users().try_collect().await?;
    listed.sort();
    ensure!(listed == USERS, "the users are {listed:?}");

    for user in USERS {
        let deleted = client.delete_user(user).await?;
        ensure!(deleted.keys == KEYS_PER_USER, "{user} had {deleted:?}");
    }
    verify_identical(&client, Vec::new(), &[1, 2, 3]).await?;
    Ok(())
}

/// Whether a node is ready, and its replicas have the new level and complete indexes.
fn has_migrated(cluster: &Cluster, id: usize) -> bool {
    let Some(node) = cluster.node(id) else {
        return false;
    };
    let mut shards = node.replication().shards().into_values();
    let are_migrated = shards.all(|shard| {
        let state = shard.state();
        if shard.id() == CATALOG_SHARD {
            let stored = state.get(Table::Catalog, b"cluster").ok().flatten();
            let stored = stored.and_then(|bytes| StoredCluster::decode(bytes).ok());
            return stored.is_some_and(|stored| stored.feature_level == MIN);
        }
        let stored = state.get(Table::Meta, ShardHead::KEY).ok().flatten();
        let head = stored.and_then(|bytes| StoredHead::decode(bytes).ok());
        head.is_some_and(|head| head.tag_index() == TagIndexState::Complete)
    });
    are_migrated && cluster.not_ready(id).is_none()
}

fn identity_path() -> PathBuf {
    Path::new(DATA_DIR).join("IDENTITY")
}

fn read_identity(sealed: &[u8]) -> Result<NodeIdentity> {
    Ok(unseal(sealed)?)
}

fn age_directory(disk: &dyn Disk) -> Result<()> {
    let mut identity = read_identity(&disk.read(&identity_path())?)?;
    identity.feature_level = OLD_LEVEL;
    if let Some(founding) = &mut identity.founding {
        founding.feature_level = UNKNOWN;
    }
    replace_file(disk, &identity_path(), &seal(&identity))?;

    let shards = Path::new(DATA_DIR).join("shards");
    for shard in disk.list(&shards)? {
        age_store(disk, &shards.join(shard.name).join("state-000001/TABLES"))?;
    }
    Ok(())
}

/// Rewrites the file of a simulated store, which has one effect for each key.
fn age_store(disk: &dyn Disk, path: &Path) -> Result<()> {
    let file = disk.read(path)?;
    let mut list = Proposal::decode(&file[CHECKSUM_BYTES..])?;
    list.effects
        .retain(|entry| !tag_keys::is_tag_entry(table_of(entry), &entry.key));
    for entry in &mut list.effects {
        age_entry(entry)?;
    }

    let encoded = list.encode_to_vec();
    let checksum = crc32c::crc32c(&encoded).to_le_bytes();
    Ok(replace_file(
        disk,
        path,
        &[&checksum, &encoded[..]].concat(),
    )?)
}

/// The file counts the tables from 0.
fn table_of(entry: &Effect) -> Table {
    Table::try_from(entry.table + 1).unwrap_or_default()
}

fn age_entry(entry: &mut Effect) -> Result<()> {
    let table = table_of(entry);
    let change = entry.change.as_mut().context("an entry has no value")?;
    let effect::Change::Put(value) = change else {
        return Ok(());
    };

    if table == Table::Meta && entry.key == ShardHead::KEY {
        let mut head = StoredHead::decode(value.clone())?;
        head.set_tag_index(TagIndexState::Unspecified);
        *value = head.encode_to_vec().into();
    }
    if table == Table::Catalog && entry.key == "cluster" {
        let mut stored = StoredCluster::decode(value.clone())?;
        stored.feature_level = OLD_LEVEL;
        *value = stored.encode_to_vec().into();
    }
    Ok(())
}
