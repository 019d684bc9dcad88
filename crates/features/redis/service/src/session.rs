//! A connection's login, its database and its version of the protocol.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::routing::{key_of_user, slot};
use cirrus_proto::v1::RedisUnit;
use cirrus_redis_commands::{Error, Kind, Reply, names};

use crate::backend::Backend;
use crate::client::Client;
use crate::cluster::Routing;
use crate::command::Command;
use crate::lanes::{PendingUnit, Target};
use crate::peer_work::UnitNeeds;
use crate::service::Service;
use crate::tenant::Tenant;

/// Stands in for a command that only this node can run.
const PLACEHOLDER: Bytes = Bytes::from_static(b"*1\r\n$4\r\nPING\r\n");

/// Where a unit is sent.
struct Destination {
    /// Without the prefix.
    key: Bytes,
    shard_id: u32,
}

pub(crate) struct Session {
    pub(crate) service: Arc<Service>,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) client: Arc<Client>,
    /// What its stored keys begin with. Empty in a Redis Cluster.
    pub(crate) prefix: Bytes,
    pub(crate) resp3: bool,
}

impl Session {
    pub(crate) fn new(
        service: Arc<Service>,
        backend: Arc<dyn Backend>,
        client: Arc<Client>,
    ) -> Session {
        let only_user = &backend.caller().only_user;
        let prefix = if !only_user.is_empty() {
            key_of_user(only_user).into()
        } else if service.settings.is_cluster {
            Bytes::new()
        } else {
            names::FIRST_DATABASE
        };

        let tenant = service.join(backend);
        tenant.clients.lock().insert(client.id, client.clone());
        Session {
            service,
            tenant,
            client,
            prefix,
            resp3: false,
        }
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.prefix.is_empty()
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.tenant.backend
    }

    pub(crate) fn select(&mut self, index: &[u8]) -> Result<Reply, Error> {
        self.prefix = names::select(&self.prefix, index)?;
        self.client.details.lock().database = names::database_of(&self.prefix).unwrap_or(0);
        Ok(Reply::OK)
    }

    pub(crate) fn set_resp3(&mut self, resp3: bool) {
        self.resp3 = resp3;
        self.client.details.lock().resp3 = resp3;
    }

    pub(crate) fn encode(&self, outcome: Result<Reply, Error>) -> Bytes {
        outcome.unwrap_or_else(Reply::from).to_bytes(self.resp3)
    }

    /// Builds the unit that a shard runs for a single command, or for a transaction's commands.
    pub(crate) async fn prepare(
        &self,
        commands: &[Command],
        routing: Routing,
    ) -> Result<PendingUnit, Error> {
        let mut needs = UnitNeeds::default();
        for (index, command) in commands.iter().enumerate() {
            needs.note(&self.tenant, index, command)?;
        }

        let first_key = commands.iter().flat_map(Command::keys).next().cloned();
        let Destination { key, shard_id } = if self.is_cluster() {
            Box::pin(self.route(commands, first_key, routing)).await?
        } else {
            Destination {
                key: first_key.unwrap_or_default(),
                shard_id: 0,
            }
        };

        let kinds = commands.iter().map(|command| command.spec.kind);
        Ok(PendingUnit {
            target: Target {
                prefix: self.prefix.clone(),
                shard_id,
            },
            key,
            kind: kinds.fold(Kind::Read, Kind::max),
            unit: RedisUnit {
                commands: encode_for_shard(commands),
                resp3: self.resp3,
                watched: Vec::new(),
                abort_on_error: false,
            },
            scripts: needs.scripts,
            peer_work: needs.peer_work,
        })
    }

    /// Finds the shard of some commands in a Redis Cluster.
    async fn route(
        &self,
        commands: &[Command],
        first_key: Option<Bytes>,
        routing: Routing,
    ) -> Result<Destination, Error> {
        // A client may send a command without keys to any node.
        let routing = if first_key.is_some() {
            routing
        } else {
            Routing::Forward
        };
        let key = first_key.unwrap_or(names::FIRST_DATABASE);

        let first_slot = slot(&key);
        for command in commands {
            if command.keys().any(|other| slot(other) != first_slot) {
                return Err(Error::Reply(
                    "CROSSSLOT Keys in request don't hash to the same slot".into(),
                ));
            }
        }

        let topology = &self.service.topology;
        let shard_id = topology.route(self.backend(), &key, routing).await?;
        Ok(Destination { key, shard_id })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.tenant.clients.lock().remove(&self.client.id);
        self.service.leave(&self.tenant);
    }
}

/// Joins a unit's commands. One that only this node can run is replaced, so that the others keep
/// their indexes.
fn encode_for_shard(commands: &[Command]) -> Bytes {
    let encode = |command: &Command| {
        // The leader must see a flush, so that no later EVALSHA runs a flushed script.
        let concerns_leader = || command.spec.is_callable() || command.spec.name == "script|flush";
        if command.is_local() && !concerns_leader() {
            PLACEHOLDER
        } else {
            command.encoded.clone()
        }
    };

    // A single command needs no copy.
    if let [only] = commands {
        return encode(only);
    }
    let parts: Vec<Bytes> = commands.iter().map(encode).collect();
    parts.concat().into()
}
