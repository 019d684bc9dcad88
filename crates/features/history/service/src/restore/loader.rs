//! Sends restored data to the shards of this cluster, in commands of limited size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::tables;
use cirrus_kv::tables::tag_keys::is_tag_entry;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Effect, Load, LogCursor, reply};
use cirrus_proto::v1::{RequestId, SlotRange};
use cirrus_proto::{CATALOG_SHARD, Failure, ShardMap};
use cirrus_replication::Executed;
use cirrus_routing::{REQUEST_TIMEOUT, Router};
use prost::Message as _;
use tokio::time::Instant;

use super::archive_keys::ArchiveKeys;

/// A command takes no further effect once it has this size. Each effect counts as a little more
/// than its size.
const COMMAND_BYTES: usize = 512 << 10;
const EFFECT_BYTES: usize = 64;
/// How long a shard may refuse a command, for example because it has no leader.
const RETRIES_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50)).without_margin();
/// Leaves a shard's revision as it is, since every shard continues above this one.
pub(super) const ANY_REVISION: u64 = 0;

/// The effects that wait for one shard.
#[derive(Default)]
struct Batch {
    effects: Vec<Effect>,
    bytes: usize,
}

/// Sends effects in order.
pub(super) struct Loader<'n> {
    router: &'n Router,
    restore_token: u64,
    /// No shard splits during a restore.
    pub(super) map: Arc<ShardMap>,
    /// Request ids keep a late copy of a command from undoing a later one.
    client_id: Option<Bytes>,
    sequence: u64,
    /// By shard.
    waiting: BTreeMap<u32, Batch>,
}

impl<'n> Loader<'n> {
    pub(super) fn new(router: &'n Router, restore_token: u64) -> Result<Self, Failure> {
        let client_id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        Ok(Loader {
            client_id: Some(client_id),
            ..Loader::unordered(router, restore_token)?
        })
    }

    /// Creates a loader for effects that all have different keys. It needs no request ids, and so
    /// leaves no session in the shards.
    pub(super) fn unordered(router: &'n Router, restore_token: u64) -> Result<Self, Failure> {
        Ok(Loader {
            router,
            restore_token,
            map: router.shard_map()?,
            client_id: None,
            sequence: 0,
            waiting: BTreeMap::new(),
        })
    }

    /// Adds an effect to those that wait for a shard, and sends them if they fill a command.
    pub(super) async fn push(&mut self, shard_id: u32, effect: Effect) -> Result<(), Failure> {
        let batch = self.waiting.entry(shard_id).or_default();
        batch.bytes += effect.encoded_len() + EFFECT_BYTES;
        batch.effects.push(effect);
        if batch.bytes >= COMMAND_BYTES {
            self.send(shard_id, ANY_REVISION).await?;
        }
        Ok(())
    }

    /// Decrypts the users' data among an old shard's pairs or effects, and adds it to what waits
    /// for the shards that have its slots now. `cursor` has the old shard's slots.
    pub(super) async fn push_user_data(
        &mut self,
        effects: &[Effect],
        cursor: &LogCursor,
        keys: &ArchiveKeys,
    ) -> Result<(), Failure> {
        for effect in effects {
            // The new shards index the keys that they load.
            if is_tag_entry(effect.table(), &effect.key) {
                continue;
            }
            // After a split, a shard has leftovers in slots that are no longer its own.
            let slot = tables::slot_of(effect.table(), &effect.key);
            if let Some(slot) = slot.filter(|slot| cursor.follows(*slot)) {
                self.push(self.shard_of(slot), keys.open_effect(effect)?)
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns the shard of this cluster that has a slot.
    pub(super) fn shard_of(&self, slot: SlotRange) -> u32 {
        let (shard_id, _) = self.map.find(slot.first);
        shard_id
    }

    /// Sends all waiting effects. Until then, they keep the files that they came from in memory.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        while let Some(shard_id) = self.waiting.keys().next().copied() {
            self.send(shard_id, ANY_REVISION).await?;
        }
        Ok(())
    }

    /// Sends a shard its waiting effects, and makes it continue above a revision. Returns the
    /// entry's index.
    pub(super) async fn send(&mut self, shard_id: u32, revision: u64) -> Result<u64, Failure> {
        let batch = self.waiting.remove(&shard_id).unwrap_or_default();
        self.sequence += 1;
        let request_id = self.client_id.clone().map(|client_id| RequestId {
            client_id,
            sequence: self.sequence,
            acknowledged_below: self.sequence,
            sent_at_ms: 0,
        });

        let load = Load {
            effects: batch.effects,
            revision,
            request_id,
            ..Load::default()
        };
        let executed = self.execute(shard_id, load).await?;
        Ok(executed.applied_index)
    }

    /// Removes everything that a restore has loaded.
    pub(super) async fn clear(&self) -> Result<(), Failure> {
        for shard_id in CATALOG_SHARD..=self.map.shard_count() {
            // Each command removes only some of the data.
            let mut has_more = true;
            while has_more {
                let load = Load {
                    clear: true,
                    ..Load::default()
                };
                let reply = self.execute(shard_id, load).await?.reply;
                has_more = matches!(reply.kind, Some(reply::Kind::Sweep(outcome)) if outcome.more);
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
