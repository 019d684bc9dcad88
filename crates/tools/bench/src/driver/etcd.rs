//! etcd, through its v3 API: `KV.Put` and linearizable `KV.Range`.
//!
//! The clients share `--connections` connections to each endpoint, as etcd's own benchmark tool
//! does with `--conns`. A member that is not the leader forwards requests, as in any etcd cluster
//! whose clients use all endpoints. To measure without this forwarding, name only the leader's
//! endpoint.

use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::Connector;
use tonic::Status;
use tonic::transport::Channel;

use super::{Driver, Session, grpc, patiently};
use crate::recorder::OperationError;
use crate::workload::Operation;

/// Generated from `proto/etcdserverpb`.
#[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

use etcdserverpb::kv_client::KvClient;
use etcdserverpb::{PutRequest, RangeRequest};

/// Connections to an etcd cluster.
pub(crate) struct EtcdDriver {
    /// The first connection to each endpoint, then the second one to each, and so on. Successive
    /// clients therefore use different members.
    channels: Vec<Channel>,
}

impl EtcdDriver {
    /// Waits until every endpoint answers a linearizable read, which proves that the cluster has a
    /// leader.
    pub(crate) async fn connect(
        endpoints: &[String],
        connections: usize,
        patience: Duration,
    ) -> anyhow::Result<Self> {
        let mut by_endpoint = Vec::new();
        for endpoint in endpoints {
            let channels = grpc::connections(&Connector::default(), endpoint, connections)?;
            patiently(patience, &format!("etcd at {endpoint}"), async || {
                let probe = RangeRequest {
                    key: Bytes::from_static(b"bench/probe"),
                    serializable: false,
                };
                KvClient::new(channels[0].clone()).range(probe).await?;
                Ok(())
            })
            .await?;
            by_endpoint.push(channels);
        }

        // Alternate between the endpoints, so that successive clients use different members.
        let mut channels = Vec::new();
        for round in 0..connections {
            for of_endpoint in &by_endpoint {
                channels.push(of_endpoint[round].clone());
            }
        }
        Ok(EtcdDriver { channels })
    }
}

impl Driver for EtcdDriver {
    type Session = EtcdSession;

    async fn prepare(&self, _: Operation) -> anyhow::Result<()> {
        Ok(())
    }

    async fn session(&self, client: usize) -> anyhow::Result<EtcdSession> {
        let channel = self.channels[client % self.channels.len()].clone();
        // Accept values of any size, since etcd already limits them.
        Ok(EtcdSession {
            client: KvClient::new(channel).max_decoding_message_size(usize::MAX),
        })
    }
}

/// One client of etcd.
pub(crate) struct EtcdSession {
    client: KvClient<Channel>,
}

impl Session for EtcdSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        self.client
            .put(PutRequest { key, value })
            .await
            .map_err(|status| error_of(&status))?;
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        let request = RangeRequest {
            key,
            serializable: false,
        };
        let answer = self
            .client
            .range(request)
            .await
            .map_err(|status| error_of(&status))?;
        Ok(answer.into_inner().kvs.first().map(|pair| pair.value.len()))
    }

    async fn call(&mut self, _: Bytes) -> Result<(), OperationError> {
        Err(OperationError::new(
            "UNSUPPORTED",
            "etcd does not run procedures",
        ))
    }
}

fn error_of(status: &Status) -> OperationError {
    grpc::operation_error(status, None)
}
