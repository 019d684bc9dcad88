//! Presents the shards as a Redis Cluster: every node is a master, and has the slots of the shards
//! that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::routing::{SLOT_COUNT, slot};
use cirrus_proto::v1::{NodeStatus, ShardStatus, SlotRange, StatusResponse};
use cirrus_redis_commands::{Error, Reply};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::command::Command;

/// An outdated leader does no harm, since every node forwards.
const CACHED_FOR: Duration = Duration::from_secs(1);

/// What happens to a command whose shard another node leads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Routing {
    /// The client gets MOVED.
    Redirect,
    /// This node sends the command there.
    Forward,
}

pub(crate) struct Topology {
    port_offset: i32,
    cached: Mutex<Option<CachedStatus>>,
}

struct CachedStatus {
    fetched: Instant,
    status: Arc<StatusResponse>,
}

struct Address {
    host: String,
    redis_port: i64,
    grpc_port: i64,
}

/// A node that has slots.
struct Master<'s> {
    node: &'s NodeStatus,
    slots: Vec<SlotRange>,
}

impl Topology {
    pub(crate) fn new(port_offset: i32) -> Topology {
        Topology {
            port_offset,
            cached: Mutex::default(),
        }
    }

    async fn status(
        &self,
        backend: &dyn Backend,
        age_max: Duration,
    ) -> Result<Arc<StatusResponse>, Failure> {
        if let Some(cached) = &*self.cached.lock()
            && cached.fetched.elapsed() < age_max
        {
            return Ok(cached.status.clone());
        }

        let status = Arc::new(backend.status().await?);
        *self.cached.lock() = Some(CachedStatus {
            fetched: Instant::now(),
            status: status.clone(),
        });
        Ok(status)
    }

    fn address(&self, node: &NodeStatus) -> Address {
        let (host, port) = node.address.rsplit_once(':').unwrap_or_default();
        let grpc_port = port.parse().unwrap_or(0);
        Address {
            host: host.trim_matches(['[', ']']).to_owned(),
            redis_port: grpc_port + i64::from(self.port_offset),
            grpc_port,
        }
    }

    /// Returns the slots for which this node answers KEYS and its relatives.
    pub(crate) async fn own_slots(&self, backend: &dyn Backend) -> Result<Vec<SlotRange>, Failure> {
        let status = self.status(backend, Duration::ZERO).await?;
        Ok(slots_of(&status, status.answering_node_id))
    }

    /// Returns a key's shard. With [`Routing::Redirect`], fails with MOVED if another node leads
    /// it.
    pub(crate) async fn route(
        &self,
        backend: &dyn Backend,
        key: &[u8],
        routing: Routing,
    ) -> Result<u32, Error> {
        let key_slot = SlotRange::of_key(key);
        let mut error = "CLUSTERDOWN Hash slot not served".to_owned();

        // Two nodes with outdated leaders would send the client back and forth. So the client gets
        // an error only after a second look, at a fresh status.
        for age_max in [CACHED_FOR, Duration::ZERO] {
            let status = self.status(backend, age_max).await?;
            let Some(shard) = shard_with(&status, key_slot) else {
                continue;
            };

            if routing == Routing::Redirect
                && let Some(master) = master_of(&status, shard)
                && master.node_id != status.answering_node_id
            {
                let Address {
                    host, redis_port, ..
                } = self.address(master);
                error = format!("MOVED {} {host}:{redis_port}", key_slot.first);
            } else {
                return Ok(shard.shard_id);
            }
        }
        Err(Error::Reply(error.into()))
    }

    /// Answers a command of the group "cluster".
    pub(crate) async fn describe(
        &self,
        backend: &dyn Backend,
        command: &Command,
    ) -> Result<Reply, Error> {
        let status = self.status(backend, Duration::ZERO).await?;
        Ok(match command.spec.name {
            "cluster|keyslot" => Reply::Integer(slot(&command.words[2]).into()),
            "cluster|myid" => node_name(status.answering_node_id).into(),
            "cluster|info" => info(&status),
            "cluster|nodes" => self.nodes(&status),
            "cluster|slots" => self.slots(&status),
            "cluster|shards" => self.shards(&status),
            // ASKING, READONLY and READWRITE change nothing on a master whose slots are not being
            // moved.
            _ => Reply::OK,
        })
    }

    /// `CLUSTER NODES`
    fn nodes(&self, status: &StatusResponse) -> Reply {
        let mut lines = String::new();
        for node in &status.nodes {
            lines += &self.node_line(status, node);
        }
        Reply::text(&lines)
    }

    fn node_line(&self, status: &StatusResponse, node: &NodeStatus) -> String {
        let id = node.node_id;
        let name = node_name(id);
        let Address {
            host,
            redis_port,
            grpc_port,
        } = self.address(node);
        let (flags, link) = if id == status.answering_node_id {
            ("myself,master", "connected")
        } else if node.reachable {
            ("master", "connected")
        } else {
            ("master,fail", "disconnected")
        };

        let mut line = format!("{name} {host}:{redis_port}@{grpc_port} {flags} - 0 0 {id} {link}");
        for range in slots_of(status, id) {
            line += &format!(" {}-{}", range.first, range.last);
        }
        line.push('\n');
        line
    }

    /// `CLUSTER SLOTS`
    fn slots(&self, status: &StatusResponse) -> Reply {
        let mut by_first_slot = BTreeMap::new();
        for master in masters(status) {
            let address = self.address(master.node);
            let node = Reply::Array(vec![
                address.host.into(),
                address.redis_port.into(),
                node_name(master.node.node_id).into(),
                Reply::Map(Vec::new()),
            ]);

            for range in &master.slots {
                let [first, last] = bounds(range);
                by_first_slot.insert(range.first, Reply::Array(vec![first, last, node.clone()]));
            }
        }
        Reply::array(by_first_slot.into_values())
    }

    /// `CLUSTER SHARDS`. To Redis, a shard is a master with all its slots.
    fn shards(&self, status: &StatusResponse) -> Reply {
        let mut shards = Vec::new();
        for master in masters(status) {
            let address = self.address(master.node);
            let node = Reply::record(vec![
                ("id", node_name(master.node.node_id).into()),
                ("port", address.redis_port.into()),
                ("ip", address.host.clone().into()),
                ("endpoint", address.host.into()),
                ("role", "master".into()),
                ("replication-offset", Reply::Integer(0)),
                ("health", "online".into()),
            ]);

            shards.push(Reply::record(vec![
                ("slots", Reply::array(master.slots.iter().flat_map(bounds))),
                ("nodes", Reply::array([node])),
            ]));
        }
        Reply::Array(shards)
    }
}

/// `CLUSTER INFO`
fn info(status: &StatusResponse) -> Reply {
    let mut served = 0;
    for shard in &status.shards {
        // The id 0 means that the shard has no leader.
        if shard.leader_node_id == 0 {
            continue;
        }
        for range in &shard.slots {
            served += range.last - range.first + 1;
        }
    }

    let all = u32::from(SLOT_COUNT);
    let failed = all.saturating_sub(served);
    let state = if served == all { "ok" } else { "fail" };
    let nodes = status.nodes.len();
    let masters = masters(status).len();
    Reply::text(&format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{all}\r\n\
         cluster_slots_ok:{served}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\n\
         cluster_known_nodes:{nodes}\r\n\
         cluster_size:{masters}\r\n"
    ))
}

fn shard_with(status: &StatusResponse, wanted: SlotRange) -> Option<&ShardStatus> {
    let has_slots = |shard: &&ShardStatus| shard.slots.iter().any(|range| range.covers(wanted));
    status.shards.iter().find(has_slots)
}

/// Returns the node that is presented as a shard's master: its leader or, if no leader is
/// reachable, this node, where the shard's requests then wait for one.
fn master_of<'s>(status: &'s StatusResponse, shard: &ShardStatus) -> Option<&'s NodeStatus> {
    let find_node = |node_id| status.nodes.iter().find(|node| node.node_id == node_id);
    match find_node(shard.leader_node_id) {
        Some(leader) if leader.reachable => Some(leader),
        _ => find_node(status.answering_node_id),
    }
}

fn masters(status: &StatusResponse) -> Vec<Master<'_>> {
    let mut masters = Vec::new();
    for node in &status.nodes {
        let slots = slots_of(status, node.node_id);
        if !slots.is_empty() {
            masters.push(Master { node, slots });
        }
    }
    masters
}

fn slots_of(status: &StatusResponse, node_id: u64) -> Vec<SlotRange> {
    let mut slots = Vec::new();
    for shard in &status.shards {
        if master_of(status, shard).is_some_and(|master| master.node_id == node_id) {
            slots.extend_from_slice(&shard.slots);
        }
    }
    slots
}

fn bounds(range: &SlotRange) -> [Reply; 2] {
    [
        Reply::Integer(range.first.into()),
        Reply::Integer(range.last.into()),
    ]
}

/// Redis names a node with 40 hexadecimal digits.
fn node_name(node_id: u64) -> String {
    format!("{node_id:040x}")
}
