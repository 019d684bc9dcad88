//! Plans splits, begins them one at a time, and records their completion.

use std::cmp::Reverse;

use cirrus_proto::settings::SPLIT_IDLE_PERCENT;
use cirrus_proto::v1::{Split, SplitShardsRequest};
use cirrus_proto::{Failure, SHARDS_MAX, ShardMap, counted, refused};

use super::{Draft, ShardFacts};

/// Maximum number of entries that a voter may lack when a split begins. One that is further behind
/// might need copies of both shards.
const LAG_MAX: u64 = 1000;
pub(crate) const SPLIT_REASON_BYTES_MAX: usize = 64;
/// In a request, leaves the choice of the shards to the planner.
const ANY_SHARD: u32 = 0;

impl Draft {
    /// Adds the splits that an operator asks for, unless they are planned or complete.
    pub(crate) fn plan_splits(&mut self, request: SplitShardsRequest) -> Result<(), Failure> {
        let shard_id = request.shard_id;
        let mut map = self.map_after_planned_splits()?;
        let planned = map.shard_count();
        let wanted = wanted_shard_count(&request, planned)?;

        let has_count_already = shard_id == ANY_SHARD && wanted == planned;
        if has_count_already || self.knows_split(shard_id, wanted) {
            return Ok(());
        }
        self.check_may_grow(shard_id, planned, wanted)?;

        while map.shard_count() < wanted {
            let chosen = match shard_id {
                ANY_SHARD => self.widest_shard(&map).unwrap_or(ANY_SHARD),
                named => named,
            };
            let split = map.split(chosen)?;
            self.layout.planned_splits.push(Split {
                reason: "an operator asked for it".to_owned(),
                ..split
            });
        }

        let splits = counted((wanted - planned) as usize, "split");
        self.events.push(format!("an operator asked for {splits}"));
        Ok(())
    }

    pub(super) fn map_after_complete_splits(&self) -> Result<ShardMap, Failure> {
        self.layout.shard_map(self.observed.first_shard_count, 0)
    }

    fn map_after_planned_splits(&self) -> Result<ShardMap, Failure> {
        self.layout
            .shard_map(self.observed.first_shard_count, usize::MAX)
    }

    /// Checks that splitting `shard_id`, which may be [`ANY_SHARD`], can take the cluster from
    /// `planned` to `wanted` shards.
    fn check_may_grow(&self, shard_id: u32, planned: u32, wanted: u32) -> Result<(), Failure> {
        if shard_id != ANY_SHARD && wanted != planned + 1 {
            return Err(refused(format!(
                "this split would make {} shards, not {wanted}; another split may have run \
                 concurrently, so check `cirrus status`",
                planned + 1
            )));
        }

        if wanted < planned {
            let text = if self.layout.planned_splits.is_empty() {
                format!(
                    "the cluster has {planned} shards already, and shards cannot be merged; ask \
                     for a larger number of shards"
                )
            } else {
                format!(
                    "{planned} shards are planned already; to cancel the waiting splits, run \
                     `cirrus cluster split --cancel`"
                )
            };
            return Err(refused(text));
        }

        Ok(())
    }

    /// Returns the shard with the most slots. Among equals, that is the largest one, and then the
    /// one with the lowest id.
    pub(super) fn widest_shard(&self, map: &ShardMap) -> Option<u32> {
        let (shard_id, _) = map.shards().max_by_key(|(shard_id, slots)| {
            // Compare logarithms, so that an extra slot from an uneven division does not make a
            // shard wider than another.
            let width_log2 = (slots.last - slots.first).checked_ilog2();
            let size_mib = self.facts(*shard_id).map_or(0, |facts| facts.bytes >> 20);
            (width_log2, size_mib, Reverse(*shard_id))
        })?;
        Some(shard_id)
    }

    /// Whether a split of the shard is planned, or has created `new_shard_id`.
    fn knows_split(&self, shard_id: u32, new_shard_id: u32) -> bool {
        // The layout lists the parent of each complete split, whose new shard got the next id.
        let child_ids = self.observed.first_shard_count + 1..;
        let is_complete = child_ids
            .zip(&self.layout.splits)
            .any(|(child_id, parent_id)| child_id == new_shard_id && *parent_id == shard_id);

        let mut planned = self.layout.planned_splits.iter();
        is_complete || planned.any(|split| split.shard_id == shard_id)
    }

    /// Drops the planned splits, except for one that is running.
    pub(crate) fn cancel_splits(&mut self) {
        let running = usize::from(self.layout.running_split().is_some());
        let cancelled = self.layout.planned_splits.split_off(running);
        if !cancelled.is_empty() {
            let splits = counted(cancelled.len(), "split");
            self.events.push(format!("an operator cancelled {splits}"));
        }
    }

    /// During a recovery, records a split that the data shards have made but the catalog has lost,
    /// as the running split. Does nothing if another split is running, or if this one does not
    /// create the next shard id.
    pub(crate) fn adopt_split(&mut self, split: Split) {
        let Split {
            shard_id,
            new_shard_id,
            ..
        } = split;
        let shard_count = self.observed.first_shard_count + self.layout.splits.len() as u32;
        let is_next = new_shard_id == shard_count + 1;
        let may_adopt = self.layout.is_recovering() && self.layout.running_split().is_none();
        if !is_next || !may_adopt {
            return;
        }

        let reason = "the catalog had lost it".to_owned();
        self.events.push(format!(
            "shard {shard_id}: the split into shard {new_shard_id} is adopted: {reason}"
        ));
        self.layout.planned_splits = vec![Split {
            running: true,
            reason,
            ..split
        }];
    }

    /// Completes the running split, and begins the next one.
    pub(super) fn advance_splits(&mut self) {
        if let Some(running) = self.layout.running_split() {
            // A shard enters the layout when it has a leader. By then, a majority has its data.
            if !self.layout.shards.contains_key(&running.new_shard_id) {
                return;
            }
            let Split {
                shard_id,
                new_shard_id,
                ..
            } = self.layout.planned_splits.remove(0);
            self.layout.splits.push(shard_id);
            self.events.push(format!(
                "shard {shard_id}: the split into shard {new_shard_id} is complete"
            ));
        }

        if self.are_splits_held() {
            return;
        }
        self.layout.planned_splits = self.coming_splits();
        self.begin_next_split();
    }

    fn are_splits_held(&self) -> bool {
        let is_restoring = self.layout.restore_token() != 0;
        self.layout.paused || is_restoring || self.layout.is_recovering()
    }

    /// Returns the planned splits or, if there are none, the one that the cluster is about to begin
    /// by itself.
    pub(super) fn coming_splits(&self) -> Vec<Split> {
        if !self.layout.planned_splits.is_empty() || self.are_splits_held() {
            return self.layout.planned_splits.clone();
        }
        let automatic = self
            .split_of_overgrown_shard()
            .or_else(|| self.split_for_spare_nodes());
        Vec::from_iter(automatic)
    }

    /// Begins the first planned split, unless something is in its way.
    fn begin_next_split(&mut self) {
        let Some(next) = self.layout.planned_splits.first() else {
            return;
        };
        if self.split_obstacle(next.shard_id).is_some() {
            return;
        }

        self.events.push(format!(
            "shard {}: the split into shard {} has begun: {}",
            next.shard_id, next.new_shard_id, next.reason
        ));
        self.layout.planned_splits[0].running = true;
    }

    /// Describes the splits that cannot begin.
    pub(crate) fn split_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.waiting_split());
        for (shard_id, facts) in self.overgrown() {
            if let Some(obstacle) = self.automatic_split_obstacle(shard_id, facts) {
                warnings.push(format!(
                    "shard {shard_id} should be split, since {}, but {obstacle}",
                    facts.split_reason
                ));
            }
        }

        warnings
    }

    /// Describes what the next planned split waits for.
    pub(super) fn waiting_split(&self) -> Option<String> {
        let next = self.layout.planned_splits.first()?;
        if next.running {
            return None;
        }
        let shard_id = next.shard_id;
        let obstacle = self.split_obstacle(shard_id)?;
        Some(format!("the split of shard {shard_id} waits: {obstacle}"))
    }

    /// Returns the shards whose leaders ask for a split.
    fn overgrown(&self) -> impl Iterator<Item = (u32, &ShardFacts)> {
        let reported = self
            .observed
            .shards
            .iter()
            .filter_map(|(id, facts)| Some((*id, facts.as_ref()?)));
        reported.filter(|(_, facts)| !facts.split_reason.is_empty())
    }

    fn automatic_split_obstacle(&self, shard_id: u32, facts: &ShardFacts) -> Option<String> {
        self.split_obstacle(shard_id)
            .or_else(|| self.lack_of_processors(facts))
    }

    /// Returns why a split for load would not help, if no node could run a second executor. Two
    /// shards would then share the same processors, and have smaller batches.
    fn lack_of_processors(&self, facts: &ShardFacts) -> Option<String> {
        if !facts.split_is_for_load {
            return None;
        }

        // Any voter may lead the new shard.
        let needed_percent = self.layout.setting(&SPLIT_IDLE_PERCENT);
        let mut voters = facts
            .voters
            .iter()
            .filter_map(|id| self.observed.nodes.get(id));
        if voters.any(|node| u64::from(node.idle_processor_percent) >= needed_percent) {
            return None;
        }
        Some(format!(
            "none of the shard's nodes has {needed_percent} % of a CPU core idle"
        ))
    }

    /// Returns a split that a shard's leader asks for, and that can begin now.
    fn split_of_overgrown_shard(&self) -> Option<Split> {
        for (shard_id, facts) in self.overgrown() {
            if self.automatic_split_obstacle(shard_id, facts).is_some() {
                continue;
            }

            let mut map = self.map_after_complete_splits().ok()?;
            // The report may be older than the shard's last split.
            if map.slots_of(shard_id) != facts.slots {
                continue;
            }
            // At the limit, shards just keep growing.
            let Ok(split) = map.split(shard_id) else {
                continue;
            };

            let reason = &facts.split_reason;
            let length = reason.floor_char_boundary(SPLIT_REASON_BYTES_MAX);
            return Some(Split {
                reason: reason[..length].to_owned(),
                ..split
            });
        }
        None
    }

    /// Returns why a shard should not be split now.
    pub(super) fn split_obstacle(&self, shard_id: u32) -> Option<String> {
        let (Some(wanted), Some(facts)) = (self.layout.shards.get(&shard_id), self.facts(shard_id))
        else {
            return Some("it has no leader".to_owned());
        };

        for node_id in &wanted.voters {
            if let Some(problem) = self.voter_problem(*node_id, facts) {
                return Some(format!("node {node_id} {problem}"));
            }
        }

        let is_as_laid_out = wanted.moving.is_none() && wanted.voters.iter().eq(&facts.voters);
        let has_only_voters = facts.learners.is_empty() && facts.lost_voters.is_empty();
        if !is_as_laid_out || !has_only_voters || facts.is_changing {
            return Some("a replica is being moved or copied".to_owned());
        }
        if facts.lag_entries > LAG_MAX {
            return Some("a replica is catching up".to_owned());
        }
        None
    }

    /// Returns why a voter's node cannot take part in splitting a shard now.
    fn voter_problem(&self, node_id: u64, shard: &ShardFacts) -> Option<&'static str> {
        if self.state(node_id).is_leaving() {
            return Some("is leaving");
        }
        let node = match self.observed.nodes.get(&node_id) {
            Some(node) if node.has_answered() => node,
            _ => return Some("is down"),
        };

        // Both shards rewrite the files that they share at first.
        if node.free_bytes <= shard.bytes {
            return Some("has less free space than the shard's size");
        }
        if node.free_bytes - shard.bytes <= self.bytes_owed_to_splits(node_id) {
            return Some(
                "needs its free disk space until the leftovers of earlier splits are deleted",
            );
        }
        if !node.is_ready {
            return Some("is not ready");
        }
        if !self.works(node_id) || shard.unreached.contains(&node_id) {
            return Some("is down");
        }
        None
    }
}

/// Returns the number of shards that a request asks for, if `planned` ones exist or are planned.
fn wanted_shard_count(request: &SplitShardsRequest, planned: u32) -> Result<u32, Failure> {
    let names_shard = request.shard_id != ANY_SHARD;
    let wanted = request.shard_count;

    // A dry run for one shard may leave the number out, in order to learn it.
    if names_shard && request.dry_run && wanted == 0 {
        return Ok(planned + 1);
    }

    // With a named shard, only one number is right, which a later check names.
    let is_too_high = !names_shard && wanted > SHARDS_MAX;
    if wanted == 0 || is_too_high {
        let problem =
            format!("the total number of shards must be {planned} to {SHARDS_MAX}, not {wanted}");
        return Err(Failure::invalid_field("shard_count", problem));
    }
    Ok(wanted)
}
