//! Presents the shards as a Redis Cluster: every node is a master, and has the slots of the shards
//! that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::routing::slot;
use cirrus_proto::v1::SlotRange;
use cirrus_proto::v1::{NodeStatus, ShardStatus, StatusResponse};
use cirrus_redis_commands::{Error, Reply};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::command::Command;

/// An outdated leader does no harm, since every node forwards.
const CACHED_FOR: Duration = Duration::from_secs(1);

pub(crate) struct Topology {
    port_offset: i32,
    cached: Mutex<Option<(Instant, Arc<StatusResponse>)>>,
}

fn ranges(status: &StatusResponse) -> impl Iterator<Item = (SlotRange, &ShardStatus)> {
    status
        .shards
        .iter()
        .flat_map(|shard| shard.slots.iter().map(move |slots| (*slots, shard)))
}

/// Without a leader that it can reach, a node names itself, and its requests wait.
fn master<'s>(status: &'s StatusResponse, shard: &ShardStatus) -> Option<&'s NodeStatus> {
    let node = |node_id| status.nodes.iter().find(|node| node.node_id == node_id);
    node(shard.leader_node_id)
        .filter(|node| node.reachable)
        .or(node(status.answering_node_id))
}

fn slots_of(status: &StatusResponse, node_id: u64) -> Vec<SlotRange> {
    let own = ranges(status)
        .filter(|(_, shard)| master(status, shard).is_some_and(|node| node.node_id == node_id));
    own.map(|(slots, _)| slots).collect()
}

fn name(node_id: u64) -> String {
    format!("{node_id:040x}")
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
        if let Some((_, status)) = self
            .cached
            .lock()
            .as_ref()
            .filter(|(at, _)| at.elapsed() < age_max)
        {
            return Ok(status.clone());
        }
        let status = Arc::new(backend.status().await?);
        *self.cached.lock() = Some((Instant::now(), status.clone()));
        Ok(status)
    }

    /// Returns a node's host, its port for Redis, and its port for gRPC.
    fn address(&self, node: &NodeStatus) -> (String, i64, i64) {
        let (host, port) = node.address.rsplit_once(':').unwrap_or_default();
        let port = port.parse().unwrap_or(0);
        (
            host.trim_matches(['[', ']']).to_owned(),
            port + i64::from(self.port_offset),
            port,
        )
    }

    /// Returns the slots for which this node answers KEYS and its relatives.
    pub(crate) async fn own_slots(&self, backend: &dyn Backend) -> Result<Vec<SlotRange>, Failure> {
        self.status(backend, Duration::ZERO)
            .await
            .map(|status| slots_of(&status, status.answering_node_id))
    }

    /// Returns a key's shard. With `redirects`, fails with MOVED if another node leads it.
    pub(crate) async fn route(
        &self,
        backend: &dyn Backend,
        key: &[u8],
        redirects: bool,
    ) -> Result<u32, Error> {
        let mut error = "CLUSTERDOWN Hash slot not served".to_owned();
        // Two nodes with outdated leaders would send the client back and forth.
        for age_max in [CACHED_FOR, Duration::ZERO] {
            let status = self.status(backend, age_max).await?;
            let wanted = SlotRange::of_key(key);
            let Some((_, shard)) = ranges(&status).find(|(slots, _)| slots.covers(wanted)) else {
                continue;
            };
            match master(&status, shard)
                .filter(|node| redirects && node.node_id != status.answering_node_id)
                .map(|node| self.address(node))
            {
                Some((host, port, _)) => error = format!("MOVED {} {host}:{port}", wanted.first),
                None => return Ok(shard.shard_id),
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
        let masters = Vec::from_iter(
            status
                .nodes
                .iter()
                .map(|node| (node, slots_of(&status, node.node_id)))
                .filter(|(_, slots)| !slots.is_empty()),
        );
        let ends =
            |slots: &SlotRange| [slots.first, slots.last].map(|end| Reply::Integer(end.into()));
        Ok(match command.spec.name {
            "cluster|keyslot" => Reply::Integer(slot(&command.words[2]).into()),
            "cluster|myid" => name(status.answering_node_id).into(),
            "cluster|info" => Reply::text(&info(&status, masters.len())),
            "cluster|nodes" => Reply::text(&String::from_iter(
                status.nodes.iter().map(|node| self.line(&status, node)),
            )),
            "cluster|slots" => {
                let sorted = BTreeMap::from_iter(masters.iter().flat_map(|(node, all)| {
                    all.iter().map(move |slots| (slots.first, (slots, node)))
                }));
                Reply::array(sorted.into_values().map(|(slots, node)| {
                    let (host, port, _) = self.address(node);
                    let node = Reply::Array(vec![
                        host.into(),
                        port.into(),
                        name(node.node_id).into(),
                        Reply::Map(Vec::new()),
                    ]);
                    Reply::array(ends(slots).into_iter().chain([node]))
                }))
            }
            "cluster|shards" => Reply::array(masters.iter().map(|(node, all)| {
                let (host, port, _) = self.address(node);
                let node = Reply::record(vec![
                    ("id", name(node.node_id).into()),
                    ("port", port.into()),
                    ("ip", host.clone().into()),
                    ("endpoint", host.into()),
                    ("role", "master".into()),
                    ("replication-offset", Reply::Integer(0)),
                    ("health", "online".into()),
                ]);
                Reply::record(vec![
                    ("slots", Reply::array(all.iter().flat_map(ends))),
                    ("nodes", Reply::array([node])),
                ])
            })),
            // ASKING, READONLY and READWRITE change nothing on a master whose slots are not being
            // moved.
            _ => Reply::OK,
        })
    }

    fn line(&self, status: &StatusResponse, node: &NodeStatus) -> String {
        let (host, port, bus) = self.address(node);
        let id = node.node_id;
        let (flags, link) = match (id == status.answering_node_id, node.reachable) {
            (true, _) => ("myself,master", "connected"),
            (false, true) => ("master", "connected"),
            (false, false) => ("master,fail", "disconnected"),
        };
        let slots = String::from_iter(
            slots_of(status, id)
                .iter()
                .map(|slots| format!(" {}-{}", slots.first, slots.last)),
        );
        format!(
            "{} {host}:{port}@{bus} {flags} - 0 0 {id} {link}{slots}\n",
            name(id)
        )
    }
}

fn info(status: &StatusResponse, masters: usize) -> String {
    let served: u32 = ranges(status)
        .filter(|(_, shard)| shard.leader_node_id != 0)
        .map(|(slots, _)| slots.last - slots.first + 1)
        .sum();
    let all = u32::from(cirrus_proto::routing::SLOT_COUNT);
    let nodes = status.nodes.len();
    let state = if served == all { "ok" } else { "fail" };
    let failed = all.saturating_sub(served);
    format!(
        "cluster_state:{state}\r\n\
         cluster_slots_assigned:{all}\r\n\
         cluster_slots_ok:{served}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:{failed}\r\n\
         cluster_known_nodes:{nodes}\r\n\
         cluster_size:{masters}\r\n"
    )
}
