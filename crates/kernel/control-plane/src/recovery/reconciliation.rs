//! Makes the catalog and the data shards agree after a recovery.
//!
//! Each shard goes on from its own best replica, so the data shards may know of changes that the
//! catalog has lost:
//!
//! | a data shard has | if nothing were done | so |
//! | --- | --- | --- |
//! | given slots to a new shard | no request would find these keys, and the next split would use the id again | the catalog adopts the split |
//! | an erasure | the user's key would be back, and the user's newer values unreadable | the catalog repeats the erasure |
//! | a required index beyond the catalog's last entry | every request would wait for that entry | the index is replaced |

use std::collections::BTreeMap;

use cirrus_proto::internal::v1::{OwnSlots, RequireCatalog, Survivor, recovery_request};
use cirrus_proto::v1::Split;
use cirrus_proto::{Failure, Reason, ShardMap, refused};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Recovery;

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

        if let Some(slots) = survivor.own_slots {
            let latest = self.slots.entry(survivor.shard_id).or_insert(slots);
            if slots.shard_count > latest.shard_count {
                *latest = slots;
            }
        }
    }

    /// Returns the number of data shards after the latest split that any of them knows; 0 if there
    /// was none.
    pub(super) fn shard_count(&self) -> u32 {
        self.slots
            .values()
            .map(|slots| slots.shard_count)
            .max()
            .unwrap_or(0)
    }

    /// Returns the splits that a map lacks, in their order.
    pub(super) fn splits_after(&self, mut map: ShardMap) -> Result<Vec<Split>, Failure> {
        let first_unknown = map.shard_count() + 1;
        let mut splits = Vec::new();
        for shard_id in first_unknown..=self.shard_count() {
            let Some(split) = self.replay_split(shard_id, &mut map) else {
                let text = format!(
                    "shard {shard_id} was split off, and its data has not survived: start one of \
                     the lost nodes, or restore a backup"
                );
                return Err(refused(text));
            };
            splits.push(split);
        }
        Ok(splits)
    }

    /// Applies the split that has created a shard to the map. Returns `None` if the shard's slots
    /// are unknown, or no split of the map leads to them.
    fn replay_split(&self, new_shard_id: u32, map: &mut ShardMap) -> Option<Split> {
        // A new shard keeps its first slot for ever, which tells where it came from.
        let first_slot = self.slots.get(&new_shard_id)?.first;
        let (parent_id, _) = map.find(first_slot);
        let split = map.split(parent_id).ok()?;

        let is_same_shard = split.slots?.first == first_slot;
        is_same_shard.then_some(split)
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
impl Recovery {
    /// Makes the catalog adopt the next split that the data shards have made and it has lost. The
    /// planner then completes that split. Fails with NOT_READY until this node's shard map has all
    /// splits, so the caller must retry.
    pub(super) async fn adopt_splits(&self, heads: &Heads) -> Result<(), Failure> {
        let layout = self.path.cluster.layout();
        let first_shard_count = self.path.cluster.require_info()?.first_shard_count;
        let running_splits = usize::from(layout.running_split().is_some());
        let map = layout.shard_map(first_shard_count, running_splits)?;

        if let Some(split) = heads.splits_after(map)?.into_iter().next() {
            self.survivors
                .ask_catalog_leader(recovery_request::Kind::AdoptSplit(split))
                .await?;
        }

        let shard_count = heads.shard_count();
        if shard_count > self.path.router.shard_count() {
            let text = format!(
                "the cluster's metadata does not list shard {shard_count} yet, which a recent \
                 split created; retry shortly"
            );
            return Err(Failure::new(Reason::NotReady, text));
        }
        Ok(())
    }

    /// Checks that each shard's leader has exactly the slots that the shard map gives to the shard.
    pub(super) async fn check_slots(&self) -> Result<(), Failure> {
        for (shard_id, slots) in self.path.router.shard_map()?.shards().collect::<Vec<_>>() {
            if self.path.reader.log_end(shard_id).await?.slots != Some(slots) {
                let text = format!(
                    "a split of shard {shard_id} was interrupted, and the cluster's metadata does \
                     not match the shard yet; retry shortly"
                );
                return Err(Failure::new(Reason::NotReady, text));
            }
        }
        Ok(())
    }

    /// Makes every shard require the catalog as it is now. This is a write to each of them.
    pub(super) async fn replace_required_indexes(&self, deadline: Instant) -> Result<(), Failure> {
        let catalog_index = self.security.learn_rights(deadline).await?;
        let requirement = RequireCatalog {
            catalog_index,
            security: true,
            replaces: true,
            ..RequireCatalog::default()
        };
        self.path
            .router
            .propagate_requirement(requirement, deadline)
            .await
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
                kept_slots: None,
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
