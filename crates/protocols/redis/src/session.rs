//! A connection's login, its database and its version of the protocol.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::routing::{key_of_user, slot};
use cirrus_proto::v1::RedisUnit;
use cirrus_redis_commands::{Error, Kind, Reply, names};

use crate::backend::Backend;
use crate::client::Client;
use crate::command::Command;
use crate::lanes::Pending;
use crate::pipeline::Shape;
use crate::service::Service;
use crate::tenant::Tenant;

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
        let prefix = match &backend.caller().only_user[..] {
            [] if service.settings.is_cluster => Bytes::new(),
            [] => names::FIRST_DATABASE,
            user => key_of_user(user).into(),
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

    /// Makes a unit of some commands. One that only this node can run is replaced, so that the
    /// others keep their indexes.
    pub(crate) async fn unit(
        &self,
        commands: &[Command],
        redirects: bool,
    ) -> Result<(Pending, Shape), Error> {
        let mut scripts = Vec::new();
        let mut shape = Shape::default();
        for (index, command) in commands.iter().enumerate() {
            match command.spec.name {
                "eval" | "eval_ro" => self.cache_script(command, &command.words[1])?,
                "script|load" => self.cache_script(command, &command.words[2])?,
                "evalsha" | "evalsha_ro" => {
                    scripts.extend(self.tenant.scripts.lock().get(&command.words[1]))
                }
                "publish" | "spublish" => {
                    let count = Box::pin(
                        self.tenant
                            .channels
                            .count_receivers(self.backend(), command),
                    )
                    .await;
                    shape
                        .own_replies
                        .push((index, self.encode(Ok(count.into()))));
                }
                _ => {}
            }
        }
        let first = commands.iter().flat_map(Command::keys).next().cloned();
        let (key, shard_id) = match self.is_cluster() {
            true => Box::pin(self.route(commands, first, redirects)).await?,
            false => (first.unwrap_or_default(), 0),
        };
        let sent = |command: &Command| match command.spec.kind == Kind::Local
            && !command.spec.is_callable()
        {
            true => "*1\r\n$4\r\nPING\r\n".into(),
            false => command.encoded.clone(),
        };
        let encoded = if let [only] = commands {
            sent(only)
        } else {
            Vec::from_iter(commands.iter().map(sent)).concat().into()
        };
        let kind = commands
            .iter()
            .map(|command| command.spec.kind)
            .fold(Kind::Read, Kind::max);
        let unit = RedisUnit {
            commands: encoded,
            resp3: self.resp3,
            watched: Vec::new(),
        };
        Ok((
            Pending {
                target: (self.prefix.clone(), shard_id),
                key,
                kind,
                unit,
                scripts,
            },
            shape,
        ))
    }

    /// Keeps a script's source for EVALSHA, unless the shard's leader is going to refuse it.
    fn cache_script(&self, command: &Command, source: &Bytes) -> Result<(), Error> {
        let key = match command.keys().next() {
            Some(first) => names::stored(&self.prefix, first),
            None if self.is_cluster() => names::FIRST_DATABASE,
            None => self.prefix.clone(),
        };
        if self.backend().may_run_script(&key) {
            self.tenant.scripts.lock().add(self.backend(), source)?;
        }
        Ok(())
    }

    async fn route(
        &self,
        commands: &[Command],
        first: Option<Bytes>,
        redirects: bool,
    ) -> Result<(Bytes, u32), Error> {
        let redirects = redirects && first.is_some();
        let key = first.unwrap_or(names::FIRST_DATABASE);
        let own_slot = slot(&key);
        if commands
            .iter()
            .flat_map(Command::keys)
            .any(|other| slot(other) != own_slot)
        {
            return Err(Error::Reply(
                "CROSSSLOT Keys in request don't hash to the same slot".into(),
            ));
        }
        self.service
            .topology
            .route(self.backend(), &key, redirects)
            .await
            .map(|shard_id| (key, shard_id))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.tenant.clients.lock().remove(&self.client.id);
        self.service.leave(&self.tenant);
    }
}
