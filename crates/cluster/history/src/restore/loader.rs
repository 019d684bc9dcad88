//! Sends restored data to the shards of this cluster, in commands of limited size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Effect, Load, reply};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, ShardMap};
use cirrus_replication::Executed;
use cirrus_routing::{REQUEST_TIMEOUT, Router};
use prost::Message as _;
use tokio::time::Instant;

/// A command takes no further effect once it has this size. Each effect counts as a little more
/// than its size.
const COMMAND_BYTES: usize = 512 << 10;
const EFFECT_BYTES: usize = 64;
/// How long a shard may refuse a command, for example because it has no leader.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50)).without_margin();

/// Sends effects in order. Request ids keep a late copy of a command from undoing a later one.
pub(super) struct Loader<'n> {
    router: &'n Router,
    restore_token: u64,
    /// No shard splits during a restore.
    pub(super) map: Arc<ShardMap>,
    client_id: Bytes,
    sequence: u64,
    /// The effects that wait for each shard, and their size.
    waiting: BTreeMap<u32, (Vec<Effect>, usize)>,
}

impl<'n> Loader<'n> {
    pub(super) fn new(router: &'n Router, restore_token: u64) -> Result<Self, Failure> {
        let client_id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        Ok(Loader {
            router,
            restore_token,
            map: router.shard_map()?,
            client_id,
            sequence: 0,
            waiting: BTreeMap::new(),
        })
    }

    pub(super) async fn push(&mut self, shard_id: u32, effect: Effect) -> Result<(), Failure> {
        let (effects, bytes) = self.waiting.entry(shard_id).or_default();
        *bytes += effect.encoded_len() + EFFECT_BYTES;
        effects.push(effect);
        if *bytes >= COMMAND_BYTES {
            self.send(shard_id, 0).await?;
        }
        Ok(())
    }

    /// Sends all waiting effects. Until then, they keep the files that they came from in memory.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        while let Some(shard_id) = self.waiting.keys().next().copied() {
            self.send(shard_id, 0).await?;
        }
        Ok(())
    }

    /// Sends a shard its waiting effects, and makes it continue above a revision. Returns the
    /// entry's index.
    pub(super) async fn send(&mut self, shard_id: u32, revision: u64) -> Result<u64, Failure> {
        let (effects, _) = self.waiting.remove(&shard_id).unwrap_or_default();
        self.sequence += 1;
        let client_id = self.client_id.clone();
        let sequence = self.sequence;
        let request_id = Some(RequestId {
            client_id,
            sequence,
            acknowledged_below: sequence,
            sent_at_ms: 0,
        });
        Ok(self
            .execute(
                shard_id,
                Load {
                    effects,
                    revision,
                    request_id,
                    ..Load::default()
                },
            )
            .await?
            .applied_index)
    }

    /// Removes everything that a restore has loaded.
    pub(super) async fn clear(&self) -> Result<(), Failure> {
        for shard_id in 0..=self.map.shard_count() {
            loop {
                let cleared = self
                    .execute(
                        shard_id,
                        Load {
                            clear: true,
                            ..Load::default()
                        },
                    )
                    .await?;
                if !matches!(cleared.reply.kind, Some(reply::Kind::Sweep(outcome)) if outcome.more)
                {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn execute(&self, shard_id: u32, load: Load) -> Result<Executed, Failure> {
        let load = Load {
            restore_token: self.restore_token,
            slots: self.map.slots_of(shard_id),
            ..load
        };
        let command = Command::own(Kind::Load(load));

        let send = || {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            self.router
                .command(shard_id, command.clone(), deadline, true)
        };
        let routed = RETRY
            .start_until(Instant::now() + RETRIES_TIMEOUT)
            .run(send, |failure| !failure.is_permanent())
            .await?;
        Ok(routed.value)
    }
}
