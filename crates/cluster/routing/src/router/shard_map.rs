//! This node's shard map. It may be outdated, since each shard refuses requests for slots that it
//! has given away.
//!
//! The catalog announces a split before it happens. The node adds it to its map as soon as it sees
//! any sign that it has happened, so requests never wait until the catalog has recorded its
//! completion.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{describe, sessions, slots_of_command};
use cirrus_proto::internal::v1::{Command, StoredLayout};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason, ShardMap, feature_level, routing};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use tokio::time::Instant;

use super::Router;
use super::command_shard::shard_of_command;

/// How long a request waits for this node's catalog to learn of a split. After that, its client
/// should ask another node.
const CATALOG_WAIT: Duration = Duration::from_millis(500);
const CATALOG_POLL: Duration = Duration::from_millis(10);

impl Router {
    #[inline]
    fn map(&self) -> Result<&RwLock<Arc<ShardMap>>, Failure> {
        if let Some(map) = self.map.get() {
            return Ok(map);
        }
        let first_shard_count = self.cluster.require_info()?.first_shard_count;
        Ok(self
            .map
            .get_or_init(|| Arc::new(ShardMap::even(first_shard_count)).into()))
    }

    /// Returns the newest shard map that this node knows.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_map(&self) -> Result<Arc<ShardMap>, Failure> {
        Ok(self.map()?.read().clone())
    }

    /// Returns the number of data shards in that map, or 0 if there is none.
    pub fn shard_count(&self) -> u32 {
        self.map().map_or(0, |map| map.read().shard_count())
    }

    /// Returns the shard that holds a key.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_of(&self, key: &[u8]) -> Result<u32, Failure> {
        Ok(self.map()?.read().shard_of(key))
    }

    /// Returns the shard that holds a user's databases and all keys with the hash tag `{user}`.
    ///
    /// # Errors
    /// NOT_READY before the node belongs to a cluster.
    pub fn shard_of_user(&self, user: &[u8]) -> Result<u32, Failure> {
        self.shard_of(&routing::key_of_user(user))
    }

    /// Returns a command's home: the shard of its first key, or else of its first database.
    ///
    /// # Errors
    /// INVALID_FIELD if the command has neither; NOT_READY. Before feature level 3, CROSS_SHARD if
    /// it names several shards, since a leader of version 0.2 would take all keys for its own.
    pub fn shard_of_command(&self, command: &Command) -> Result<u32, Failure> {
        let map = self.map()?;
        let scope = describe(command).scope();
        let level = self.replication.feature_level();
        if scope.may_have_several()
            && level >= feature_level::TRANSACTIONS
            && let Some(first) = scope.slots().next()
        {
            return Ok(map.read().find(first.first).0);
        }
        let found =
            shard_of_command(command, &map.read()).map_err(|failure| match failure.reason {
                Reason::CrossShard if level < feature_level::LAYOUT => {
                    Failure::unknown_feature_level()
                }
                _ => failure,
            });
        found.or_else(|failure| {
            // The request may have run before a split or a restore separated its keys. The shard of
            // its first key then still has the reply.
            let is_restored = self.cluster.layout().origin().is_some();
            let first_shard_count = self.cluster.require_info()?.first_shard_count;
            let origin =
                |slots: SlotRange| routing::shard_of_slot(slots.first as u16, first_shard_count);
            let mut slots = slots_of_command(command);
            let first = slots.next().filter(|first| {
                sessions::request_id(command).is_some()
                    && (is_restored || slots.all(|other| origin(other) == origin(*first)))
            });
            first
                .map(|first| map.read().find(first.first).0)
                .ok_or(failure)
        })
    }

    /// Adds the layout's splits to the map, until it has `shard_count` shards or no further split
    /// has begun.
    fn grow_map(&self, layout: &StoredLayout, shard_count: u32) {
        let Some(membership) = self
            .cluster
            .info()
            .filter(|_| self.shard_count() < shard_count)
        else {
            return;
        };
        let Ok(map) = self.map() else { return };
        let mut map = map.write();
        for (new_shard_id, shard_id) in
            (membership.first_shard_count + 1..=shard_count).zip(layout.begun_splits())
        {
            if new_shard_id == map.shard_count() + 1 {
                self.replication.expect_leader(new_shard_id);
                if let Err(failure) = Arc::make_mut(&mut map).split(shard_id) {
                    tracing::error!(%failure, "the catalog has an impossible split");
                }
            }
        }
    }

    /// Adds the complete splits to the map, and the running one if its new shard exists.
    pub fn notice_splits(&self, layout: &StoredLayout) {
        let Some(membership) = self.cluster.info() else {
            return;
        };
        let exists = |id: &u32| {
            self.replication.stores_replica(*id) || self.replication.reported_leader(*id).is_some()
        };
        let running = layout
            .running_split()
            .map(|split| split.new_shard_id)
            .filter(exists);
        self.grow_map(
            layout,
            running.unwrap_or(membership.first_shard_count + layout.splits.len() as u32),
        );
    }

    /// If a shard refused a request because it was split, updates the map. Returns whether that was
    /// so, and the map now has the split.
    pub fn learn_split(&self, failure: &Failure) -> bool {
        failure
            .shard_count_after_split()
            .is_some_and(|shard_count| {
                self.grow_map(&self.cluster.layout(), shard_count);
                self.shard_count() >= shard_count
            })
    }

    /// After a split has made `shard_id` refuse a request for `slots`: returns the shard that has
    /// them now. Returns the failure if the map has no single such shard in time.
    pub(crate) fn follow_split(
        &self,
        shard_id: u32,
        slots: Option<SlotRange>,
        failure: Failure,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, Failure>> {
        Box::pin(async move {
            let gives_up = deadline.min(Instant::now() + CATALOG_WAIT);
            while !self.learn_split(&failure) && Instant::now() < gives_up {
                tokio::time::sleep(CATALOG_POLL).await;
            }
            metrics::counter!("cirrus_requests_rerouted_total").increment(1);
            let Some(slots) = slots else {
                return Err(failure);
            };
            let (next, has) = self.shard_map()?.find(slots.first);
            // Slots only ever move to higher ids, so a request cannot go round in circles.
            if next > shard_id && has.covers(slots) {
                Ok(next)
            } else {
                Err(failure)
            }
        })
    }

    /// Whether a request that was based on `map` has failed because of a split, and should be
    /// repeated with the newer map.
    pub fn has_newer_map(&self, map: &ShardMap, failure: &Failure) -> bool {
        failure.shard_count_after_split().is_some() && self.shard_count() > map.shard_count()
    }

    /// Whether another node may make this one begin an empty replica of a shard. The shard must
    /// exist. And if a replica on this node still has its slots, that one is about to apply the
    /// split, which gives the new replica its data without a copy.
    pub fn accepts_empty_replica(&self, shard_id: u32) -> bool {
        let (Some(membership), layout) = (self.cluster.info(), self.cluster.layout()) else {
            return false;
        };
        let first_count = membership.first_shard_count;
        if shard_id <= first_count || self.replication.stores_replica(shard_id) {
            return true;
        }
        let parent_of = |child: u32| {
            layout
                .begun_splits()
                .nth(child.checked_sub(first_count + 1)? as usize)
        };
        let mut lineage = std::iter::successors(Some(shard_id), |child| parent_of(*child));
        let is_due = |child: u32| {
            parent_of(child)
                .and_then(|parent| self.replication.shard(parent))
                .is_some_and(|parent| {
                    parent.is_established()
                        && parent
                            .own_slots()
                            .is_ok_and(|own| own.is_none_or(|own| own.shard_count < child))
                })
        };
        parent_of(shard_id).is_some() && !lineage.any(is_due)
    }
}
