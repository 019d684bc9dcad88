//! Makes the catalog and the data shards agree after a recovery.
//!
//! Each shard goes on from its own best replica, so the data shards may know of changes that the
//! catalog has lost:
//!
//! | a data shard has | if nothing were done | so |
//! | --- | --- | --- |
//! | given slots to a new shard | no request would find these keys, and the next split would use the id again | the catalog adopts the split |
//! | an erasure | the user's key would be back, and the user's newer values unreadable | the catalog repeats the erasure |
//! | a fence beyond the catalog's last entry | every request would wait for that entry | the fence is replaced |

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_proto::internal::v1::{OwnSlots, RequireCatalog, Survivor, recovery_request};
use cirrus_proto::v1::Split;
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_routing::{ClusterView, ReplicaReader, Router};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::peers::RecoveryPeers;

/// What the data shards' replicas know.
#[derive(Default)]
pub(super) struct Heads {
    /// Of the shards that have taken part in a split, after the latest one.
    slots: BTreeMap<u32, OwnSlots>,
    pub(super) catalog_index: u64,
    pub(super) security_index: u64,
}

impl Heads {
    pub(super) fn add(&mut self, survivor: &Survivor) {
        self.catalog_index = self.catalog_index.max(survivor.catalog_index);
        self.security_index = self.security_index.max(survivor.security_index);
        if let Some(own) = survivor.own_slots {
            let known = self.slots.entry(survivor.shard_id).or_insert(own);
            *known = if own.shard_count > known.shard_count {
                own
            } else {
                *known
            };
        }
    }

    /// Returns the number of data shards after the latest split that any of them knows; 0 if there
    /// was none.
    pub(super) fn shard_count(&self) -> u32 {
        self.slots
            .values()
            .map(|own| own.shard_count)
            .max()
            .unwrap_or(0)
    }

    /// Returns the splits that a map lacks, in their order. A new shard keeps its first slot for
    /// ever, which tells where it came from.
    pub(super) fn splits_after(&self, mut map: ShardMap) -> Result<Vec<Split>, Failure> {
        let first_unknown = map.shard_count() + 1;
        let split = |shard_id: u32| {
            let first = self.slots.get(&shard_id).map(|own| own.first);
            let split = first.and_then(|first| map.split(map.find(first).0).ok());
            split
                .filter(|split| split.slots.map(|slots| slots.first) == first)
                .ok_or_else(|| {
                    let text = format!(
                        "shard {shard_id} was split off, and its data has not survived: start one \
                         of the lost nodes, or restore a backup"
                    );
                    Failure::new(Reason::ChangeRefused, text)
                })
        };
        (first_unknown..=self.shard_count()).map(split).collect()
    }
}

/// What a recovery needs from the node's rights and keys.
pub trait SecurityRecovery: Send + Sync {
    /// Repeats the erasures that only the data shards still know. Fails while the node lacks its
    /// key ring.
    fn repeat_lost_erasures(&self) -> BoxFuture<'_, Result<(), Failure>>;

    /// Puts all acknowledged changes of rights into force on this node, and returns the catalog's
    /// index.
    fn learn_rights(&self, deadline: Instant) -> BoxFuture<'_, Result<u64, Failure>>;
}

/// The last steps of a recovery. They need a leader in every shard.
pub struct Reconciliation {
    security: Arc<dyn SecurityRecovery>,
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    reader: Arc<ReplicaReader>,
    survivors: Arc<RecoveryPeers>,
}

impl Reconciliation {
    /// Creates the steps, without running any.
    pub fn new(
        security: Arc<dyn SecurityRecovery>,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        reader: &Arc<ReplicaReader>,
        survivors: &Arc<RecoveryPeers>,
    ) -> Arc<Self> {
        Arc::new(Reconciliation {
            security,
            cluster: cluster.clone(),
            router: router.clone(),
            reader: reader.clone(),
            survivors: survivors.clone(),
        })
    }

    /// Fails until this node's map has all splits, and begins the next one that the catalog lacks.
    /// The planner completes it.
    pub(super) async fn adopt_splits(&self, heads: &Heads) -> Result<(), Failure> {
        let layout = self.cluster.layout();
        let begun = usize::from(layout.running_split().is_some());
        let map = layout.shard_map(self.cluster.require_info()?.first_shard_count, begun)?;
        if let Some(split) = heads.splits_after(map)?.into_iter().next() {
            self.survivors
                .ask_catalog_leader(recovery_request::Kind::AdoptSplit(split))
                .await?;
        }
        match heads.shard_count() {
            count if count <= self.router.shard_count() => Ok(()),
            count => Err(Failure::new(
                Reason::NotReady,
                format!("the catalog does not have shard {count} yet"),
            )),
        }
    }

    /// Checks that the shards' leaders, which have applied all that they will, have exactly the
    /// slots in the map.
    pub(super) async fn check_slots(&self) -> Result<(), Failure> {
        for (shard_id, slots) in self.router.shard_map()?.shards().collect::<Vec<_>>() {
            if self.reader.log_end(shard_id).await?.slots != Some(slots) {
                let text = format!("shard {shard_id} and the catalog disagree about a split");
                return Err(Failure::new(Reason::NotReady, text));
            }
        }
        Ok(())
    }

    /// Repeats the erasures that only the data shards still know.
    pub(super) async fn repeat_erasures(&self) -> Result<(), Failure> {
        self.security.repeat_lost_erasures().await
    }

    /// Makes every shard require the catalog as it is now. This is a write to each of them.
    pub(super) async fn replace_fences(&self, deadline: Instant) -> Result<(), Failure> {
        let catalog_index = self.security.learn_rights(deadline).await?;
        let fence = RequireCatalog {
            catalog_index,
            security: true,
            replaces: true,
            ..RequireCatalog::default()
        };
        self.router.fence_shards(fence, deadline).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Returns the heads of these shards of a map.
    fn heads(map: &ShardMap, shard_ids: impl IntoIterator<Item = u32>) -> Heads {
        let mut heads = Heads::default();
        for shard_id in shard_ids {
            let slots = map.slots_of(shard_id).unwrap();
            let shard_count = map.shard_count();
            let own = OwnSlots {
                first: slots.first,
                last: slots.last,
                shard_count,
                has_leftovers: false,
            };
            heads.add(&Survivor {
                shard_id,
                own_slots: Some(own),
                ..Default::default()
            });
        }
        heads
    }

    #[test]
    fn the_splits_that_the_catalog_has_lost_follow_from_the_slots() {
        let mut map = ShardMap::even(2);
        let splits = [1, 3, 2, 1].map(|shard_id| map.split(shard_id).unwrap());
        assert_eq!(
            heads(&map, 1..=6).splits_after(ShardMap::even(2)).unwrap(),
            splits
        );
        assert_eq!(heads(&map, 1..=6).splits_after(map.clone()).unwrap(), []);
        let refusal = heads(&map, [1, 2, 3, 5, 6])
            .splits_after(ShardMap::even(2))
            .unwrap_err();
        assert!(
            refusal.message.starts_with("shard 4 was split off"),
            "{refusal}"
        );
    }
}
