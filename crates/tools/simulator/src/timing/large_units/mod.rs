//! Checks that Redis's large units are atomic, whatever happens to their leader. The limits are so
//! low that a few dozen jobs make a unit large.

mod clients;
mod history;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_kv::View;
use cirrus_kv::tables::collection_keys::RECORDS;
use cirrus_proto::internal::v1::{StoredPageSet, Table};
use cirrus_proto::v1::SplitShardsRequest;
use cirrus_redis_commands::{Reply, request};
use cirrus_tests::replicas::verify_identical;
use cirrus_tests::shards::shard_of;
use cirrus_tests::wait::within;
use prost::Message as _;
use rand::seq::SliceRandom as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::clients::Clients;
use super::cluster::{Cluster, NODES};
use super::growth::has_split;
use super::others;
use crate::network::{CLIENTS, address};
use crate::progress::PATIENCE;

/// The limit on a command's writes and on its reply, and so the size of the parts of both.
pub(super) const PART_BYTES: usize = 16 << 10;

/// The split leaves the first of these in its shard, and moves the second to the new one.
const DATABASES: [usize; 2] = [0, 2];
/// After its second part, a unit takes about this long to commit, and to send its reply.
const UNIT_REST_MS: u64 = 300;
/// Staging a part takes longer than this.
const POLL_PAUSE: Duration = Duration::from_millis(10);

/// What happens to the queue's leader.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    PowerCut,
    HandOver,
    Split,
}

#[derive(Clone, Copy)]
struct Leader {
    node_id: usize,
    shard_id: u32,
}

pub(super) fn run(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let database = DATABASES[seed as usize % DATABASES.len()];
    let connector = cluster.network().connector(CLIENTS);
    let clients = Rc::new(Clients::new(connector, database));
    let running = clients.clone();
    cluster.block_on(async move { running.start() })?;

    let mut faults = [Fault::Kill, Fault::PowerCut, Fault::HandOver].repeat(2);
    faults.push(Fault::Split);
    faults.shuffle(&mut rand::rng());
    for fault in faults {
        let leader = find_leader(cluster, database)?;
        await_later_part(cluster, leader).context("no unit was staged in several parts")?;
        cluster.run_for(Duration::from_millis(rand::random_range(0..UNIT_REST_MS)))?;

        cluster.note(&format!("the next fault is {fault:?}"));
        inject(cluster, fault, leader)?;
    }

    cluster.within(
        PATIENCE,
        "takers and readers have had large replies",
        |_| clients.have_had_large_replies(),
    )?;
    cluster.block_on(async move { clients.finish().await })??;
    check_replicas(cluster)?;
    check_reply_comes_in_parts(cluster, database)
}

fn find_leader(cluster: &mut Cluster, database: usize) -> Result<Leader> {
    let client = cluster.client(1, PATIENCE)?;
    let shard_id = cluster.block_on(async move {
        within(PATIENCE, "the queue has a shard", async || {
            shard_of(&client.status().await?, &format!("db{database}"))
        })
        .await
    })??;

    cluster.within(PATIENCE, "the queue has a leader", |cluster| {
        cluster.leader_of(shard_id).is_ok()
    })?;
    let node_id = cluster.leader_of(shard_id)?;
    Ok(Leader { node_id, shard_id })
}

/// Waits until a unit has staged a part that is not its first.
fn await_later_part(cluster: &mut Cluster, leader: Leader) -> Result<()> {
    let node = cluster.node(leader.node_id).context("the leader is off")?;
    let replica = node.replication().shard(leader.shard_id);
    let replica = replica.context("the leader has no replica")?;

    cluster.block_on_node(leader.node_id, async move {
        // Earlier faults have left some of these.
        let old_records = staged_sets(&replica.view())?;
        let mut first_times = BTreeMap::new();
        loop {
            let mut records = staged_sets(&replica.view())?;
            records.retain(|record| !old_records.contains(record));
            for record in records {
                // A collection's record has its change's tag in place of a count.
                let tag = record.page_count;
                let first_time = *first_times.entry(tag).or_insert(record.staged_at_ms);
                if record.staged_at_ms != first_time {
                    return anyhow::Ok(());
                }
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    })?
}

/// Returns the records of the collections that have staged pages.
fn staged_sets(view: &dyn View) -> Result<Vec<StoredPageSet>> {
    let mut records = Vec::new();
    let mut visit = |_: &[u8], stored: &[u8]| {
        // The record of a retired set is empty.
        if !stored.is_empty() {
            records.push(StoredPageSet::decode(stored));
        }
        ControlFlow::Continue(())
    };
    view.scan(Table::Objects, &[RECORDS], Some(&[RECORDS + 1]), &mut visit)?;
    records.into_iter().map(|record| Ok(record?)).collect()
}

/// Causes a fault, and waits until the cluster has got over it.
fn inject(cluster: &mut Cluster, fault: Fault, leader: Leader) -> Result<()> {
    match fault {
        Fault::Kill => cluster.kill(leader.node_id, false),
        Fault::PowerCut => cluster.kill(leader.node_id, true),
        Fault::HandOver => cluster.stop(&[leader.node_id], PATIENCE)?,
        Fault::Split => return split(cluster),
    }
    cluster.within(PATIENCE, "another node leads", |cluster| {
        cluster.leader_of(leader.shard_id).is_ok()
    })?;
    cluster.start_again(&[leader.node_id])
}

fn split(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    cluster.block_on(async move {
        within(PATIENCE, "the split is accepted", async || {
            let request = SplitShardsRequest {
                shard_count: 2,
                ..Default::default()
            };
            Ok(client.admin().split_shards(request).await?)
        })
        .await
    })??;
    cluster.within(PATIENCE, "the shard is split", has_split)
}

fn check_replicas(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let node_ids = NODES.map(|id| id as u64);
    cluster.block_on(async move {
        // A node that has just returned may not be reachable yet.
        within(PATIENCE / 2, "the replicas are identical", async || {
            verify_identical(&client, Vec::new(), &node_ids).await
        })
        .await
    })??;
    Ok(())
}

/// Kills the leader once a follower has begun to send the list. The follower cannot have the rest
/// yet, so it must end the connection, and add nothing that a client could take for an element.
fn check_reply_comes_in_parts(cluster: &mut Cluster, database: usize) -> Result<()> {
    let leader = find_leader(cluster, database)?;
    let follower = address(others(leader.node_id)[0]);
    let connector = cluster.network().connector(CLIENTS);

    let mut commands = Vec::new();
    let index = database.to_string();
    request::encode(&["SELECT", index.as_str()], &mut commands);
    request::encode(&["LRANGE", "taken", "0", "-1"], &mut commands);
    let (mut stream, mut received) = cluster.block_on(async move {
        let mut stream = connector.connect(&follower).await?;
        stream.write_all(&commands).await?;
        let mut beginning = vec![0; PART_BYTES / 2];
        stream.read_exact(&mut beginning).await?;
        anyhow::Ok((stream, beginning))
    })??;

    cluster.kill(leader.node_id, false);
    let reading = async move { stream.read_to_end(&mut received).await.map(|_| received) };
    let received = cluster
        .block_on(reading)
        .context("the connection has outlived its reply's leader")??;

    let list = received.strip_prefix(b"+OK\r\n").context("SELECT failed")?;
    let is_complete = Reply::decode(&Bytes::copy_from_slice(list)).is_some();
    ensure!(!is_complete, "the follower had the whole reply at once");
    ensure!(!list.contains(&b'-'), "an error is among the elements");
    Ok(())
}
