//! etcd, through its v3 API: `KV.Put` and linearizable `KV.Range`.
//!
//! The clients share `--connections` connections to the leader, as etcd's own benchmark tool does
//! with `--target-leader` and `--conns`. That is etcd's best, since the other members would forward
//! each write, and ask the leader before each read. If the endpoints do not include the leader, the
//! clients are spread over all of them.

mod connection;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;

use self::connection::Connection;
use super::{Driver, Session, grpc, patiently};
use crate::recorder::OperationError;

/// Generated from `proto/etcdserverpb`.
#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

use etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Connections to an etcd cluster.
pub(crate) struct EtcdDriver {
    /// Successive clients use these in turn.
    connections: Vec<Arc<Connection>>,
}

impl EtcdDriver {
    /// Waits until every endpoint knows a leader, and prepares this many connections to each
    /// endpoint that the clients will use.
    pub(crate) async fn connect(
        endpoints: &[String],
        connections_each: usize,
        patience: Duration,
    ) -> anyhow::Result<Self> {
        let mut used = endpoints;
        for endpoint in endpoints {
            let connection = Connection::new(endpoint)?;
            let target = format!("etcd at {endpoint}");
            if patiently(patience, &target, || is_leader(&connection)).await? {
                used = std::slice::from_ref(endpoint);
            }
        }

        let mut connections = Vec::new();
        for _ in 0..connections_each {
            for endpoint in used {
                connections.push(Arc::new(Connection::new(endpoint)?));
            }
        }
        Ok(EtcdDriver { connections })
    }
}

/// Asks a member whether it leads. Fails if it knows no leader.
async fn is_leader(connection: &Connection) -> anyhow::Result<bool> {
    let status: StatusResponse = connection.call(STATUS, &StatusRequest {}).await?;
    anyhow::ensure!(status.leader != 0, "there is no leader yet");

    let member_id = status.header.map(|header| header.member_id);
    Ok(member_id == Some(status.leader))
}

impl Driver for EtcdDriver {
    type Session = EtcdSession;

    async fn session(&self, client: usize) -> anyhow::Result<EtcdSession> {
        let connection = self.connections[client % self.connections.len()].clone();
        Ok(EtcdSession { connection })
    }
}

/// One client of etcd.
pub(crate) struct EtcdSession {
    connection: Arc<Connection>,
}

impl EtcdSession {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, OperationError> {
        let answer = self.connection.call(RANGE, &request).await;
        answer.map_err(|status| error_of(&status))
    }
}

impl Session for EtcdSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let request = PutRequest { key, value };
        let answer: Result<PutResponse, Status> = self.connection.call(PUT, &request).await;
        answer.map(drop).map_err(|status| error_of(&status))
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        let request = RangeRequest {
            key,
            ..Default::default()
        };
        let answer = self.range(request).await?;
        Ok(answer.kvs.first().map(|pair| pair.value.len()))
    }

    async fn scan(&mut self, start: Bytes, end: Bytes, pairs: u64) -> Result<u64, OperationError> {
        debug_assert!(!end.is_empty(), "etcd would read only the first key");
        let request = RangeRequest {
            key: start,
            range_end: end,
            limit: pairs as i64,
            ..Default::default()
        };
        Ok(self.range(request).await?.kvs.len() as u64)
    }
}

fn error_of(status: &Status) -> OperationError {
    grpc::operation_error(status, None)
}
