//! Damages blocks in the replicas' states, and checks that the damage stays where it is until it is
//! repaired.

use anyhow::{Result, ensure};
use cirrus_storage::SimulatedDamage;

use super::World;

impl World {
    /// Damages a block in one of a node's replicas. Returns whether that has changed anything.
    pub(super) fn damage_block(
        &mut self,
        id: usize,
        replica: usize,
        damage: SimulatedDamage,
    ) -> bool {
        let host = &self.nodes[id - 1];
        let Some(node) = host.running() else {
            return false;
        };
        let shard_ids = Vec::from_iter(node.replication().shards().into_keys());
        let Some(position) = replica.checked_rem(shard_ids.len()) else {
            return false;
        };

        let shard_id = shard_ids[position];
        let Some(block) = host.damage_block(shard_id, damage) else {
            return false;
        };
        self.observer
            .line(&format!("shard {shard_id} cannot read {block}"));
        self.damaged_block_on = Some(id);
        true
    }

    /// Checks that no other node has got the damaged block, as it might with a snapshot.
    pub(super) fn check_damage_has_not_spread(&self) -> Result<()> {
        for host in self.hosts() {
            let Some(node) = host.running() else {
                continue;
            };
            if self.damaged_block_on == Some(host.id) {
                continue;
            }
            for (shard_id, shard) in node.replication().shards() {
                ensure!(
                    !shard.state().has_simulated_damage(),
                    "a damaged block of shard {shard_id} has spread to node {}",
                    host.id
                );
            }
        }
        Ok(())
    }

    /// Forgets the damaged block once its node is intact and ready again, or is gone for good.
    pub(super) fn notice_rebuild(&mut self) {
        let Some(id) = self.damaged_block_on else {
            return;
        };
        let host = &self.nodes[id - 1];
        if !self.in_service.contains(&id) || (host.is_intact() && host.not_ready().is_none()) {
            self.observer.line("the damaged block is gone");
            self.damaged_block_on = None;
        }
    }
}
