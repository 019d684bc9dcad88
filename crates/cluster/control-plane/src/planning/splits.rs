//! Plans splits, begins them one at a time, and records their completion.

use std::cmp::Reverse;

use cirrus_proto::v1::{SlotRange, Split, SplitShardsRequest};
use cirrus_proto::{Failure, Reason, SHARDS_MAX, counted};

use super::{Draft, ShardFacts};

/// Maximum number of entries that a voter may lack when a split begins. One that is further behind
/// might need copies of both shards.
const LAG_MAX: u64 = 1000;
pub(crate) const SPLIT_REASON_BYTES_MAX: usize = 64;
const UPGRADE_REMEDY: &str =
    "complete the upgrade, which allows requests across shards (`cirrus upgrade status`)";

impl Draft {
    /// Adds the splits that an operator asks for, unless they are planned or complete.
    pub(crate) fn plan_splits(&mut self, request: SplitShardsRequest) -> Result<(), Failure> {
        let SplitShardsRequest {
            shard_id,
            shard_count,
            ..
        } = request;
        let mut map = self
            .layout
            .shard_map(self.observed.first_shard_count, usize::MAX)?;
        let before = map.shard_count();
        let wanted = if shard_id != 0 && shard_count == 0 && request.dry_run {
            before + 1
        } else {
            shard_count
        };
        let refused = |text: String| Err(Failure::new(Reason::ChangeRefused, text));
        if shard_id == 0 && wanted > SHARDS_MAX || wanted == 0 {
            return Err(Failure::invalid_field(
                "shard_count",
                format!("must be {before} to {SHARDS_MAX}, not {wanted}"),
            ));
        }
        if self.knows_split(shard_id, wanted) || shard_id == 0 && wanted == before {
            return Ok(());
        }
        if shard_id != 0 && wanted != before + 1 {
            return refused(format!(
                "this split would make {} shards, not {wanted}; another one may have come first",
                before + 1
            ));
        }
        if wanted < before {
            return refused(match self.layout.planned_splits.is_empty() {
                true => {
                    format!("the cluster has {before} shards already, and shards cannot be merged")
                }
                false => format!(
                    "{before} shards are planned already: `cirrus cluster split --cancel` drops \
                     the waiting splits"
                ),
            });
        }
        if before == 1 && shard_id <= 1 && !self.observed.has_transactions {
            return refused(format!(
                "the cluster has one shard, so batches, procedures and schedules may use any keys \
                 together. At its feature level, they would fail with CROSS_SHARD after a split: \
                 {UPGRADE_REMEDY}"
            ));
        }
        while map.shard_count() < wanted {
            let bytes = |id| self.facts(id).map_or(0, |facts| facts.bytes >> 20);
            // Slots that do not divide evenly make no shard wider than another.
            let widest = map.shards().max_by_key(|(id, slots)| {
                (
                    (slots.last - slots.first).checked_ilog2(),
                    bytes(*id),
                    Reverse(*id),
                )
            });
            let chosen = widest
                .filter(|_| shard_id == 0)
                .map_or(shard_id, |(id, _)| id);
            if let Some(harm) = self.harm_to_schedules(map.slots_of(chosen)) {
                return refused(format!("shard {chosen}: {harm}"));
            }
            let split = map.split(chosen)?;
            self.layout.planned_splits.push(Split {
                reason: "an operator asked for it".to_owned(),
                ..split
            });
        }
        self.events.push(format!(
            "an operator asked for {}",
            counted((wanted - before) as usize, "split")
        ));
        Ok(())
    }

    /// Whether a split of the shard is planned, or has created `new_shard_id`.
    fn knows_split(&self, shard_id: u32, new_shard_id: u32) -> bool {
        let mut complete = (self.observed.first_shard_count + 1..).zip(&self.layout.splits);
        complete.any(|split| split == (new_shard_id, &shard_id))
            || self
                .layout
                .planned_splits
                .iter()
                .any(|split| split.shard_id == shard_id)
    }

    pub(crate) fn cancel_splits(&mut self) {
        let running = usize::from(self.layout.running_split().is_some());
        let waiting = self.layout.planned_splits.split_off(running).len();
        self.events.extend(
            (waiting > 0).then(|| format!("an operator cancelled {}", counted(waiting, "split"))),
        );
    }

    /// During a recovery: makes a split that has happened the running one, unless another one is
    /// running or it is known.
    pub(crate) fn adopt_split(&mut self, split: Split) {
        let Split {
            shard_id,
            new_shard_id,
            ..
        } = split;
        let is_next =
            new_shard_id == self.observed.first_shard_count + self.layout.splits.len() as u32 + 1;
        if is_next && self.layout.is_recovering() && self.layout.running_split().is_none() {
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
        if self.layout.paused || self.layout.restore_token() != 0 || self.layout.is_recovering() {
            return;
        }
        if self.layout.planned_splits.is_empty() {
            self.layout.planned_splits.extend(self.due_split());
        }
        if self
            .layout
            .planned_splits
            .first()
            .is_some_and(|next| self.split_obstacle(next.shard_id).is_none())
        {
            let Split {
                shard_id,
                new_shard_id,
                reason,
                running,
                ..
            } = &mut self.layout.planned_splits[0];
            *running = true;
            self.events.push(format!(
                "shard {shard_id}: the split into shard {new_shard_id} has begun: {reason}"
            ));
        }
    }

    /// Describes the splits that cannot begin, and the schedules that earlier splits have broken.
    pub(crate) fn split_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.waiting_split());
        warnings.extend(self.overgrown().filter_map(|(shard_id, facts)| {
            let obstacle = self.automatic_split_obstacle(shard_id, facts)?;
            Some(format!(
                "shard {shard_id} should be split, since {}, but {obstacle}",
                facts.split_reason
            ))
        }));
        // The catalog stores no layout without a valid map.
        if let Ok(map) = self.layout.shard_map(self.observed.first_shard_count, 0) {
            warnings.extend(
                self.observed
                    .schedules
                    .iter()
                    .filter(|schedule| !schedule.works_with(&map))
                    .map(|schedule| {
                        format!(
                            "a split has separated the keys of the schedule {}: {UPGRADE_REMEDY}",
                            schedule.name
                        )
                    }),
            );
        }
        warnings
    }

    /// Describes what the next planned split waits for.
    pub(super) fn waiting_split(&self) -> Option<String> {
        let shard_id = self
            .layout
            .planned_splits
            .first()
            .filter(|next| !next.running)?
            .shard_id;
        Some(format!(
            "the split of shard {shard_id} waits: {}",
            self.split_obstacle(shard_id)?
        ))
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

    fn harm_to_schedules(&self, slots: Option<SlotRange>) -> Option<String> {
        let slots = slots?;
        let name = &self
            .observed
            .schedules
            .iter()
            .find(|schedule| schedule.breaks_if_split(slots))?
            .name;
        Some(format!(
            "a split would separate the keys of the schedule {name}: {UPGRADE_REMEDY}"
        ))
    }

    fn automatic_split_obstacle(&self, shard_id: u32, facts: &ShardFacts) -> Option<String> {
        self.harm_to_schedules(facts.slots)
            .or_else(|| self.split_obstacle(shard_id))
    }

    /// Returns a split that a shard's leader asks for, and that can begin now.
    fn due_split(&self) -> Option<Split> {
        let mut due = self
            .overgrown()
            .filter(|(id, facts)| self.automatic_split_obstacle(*id, facts).is_none());
        due.find_map(|(shard_id, facts)| {
            let mut map = self
                .layout
                .shard_map(self.observed.first_shard_count, 0)
                .ok()?;
            // The report may be older than the shard's last split. And at the limit, shards just
            // keep growing.
            let split = (map.slots_of(shard_id) == facts.slots)
                .then(|| map.split(shard_id))?
                .ok()?;
            let length = facts
                .split_reason
                .floor_char_boundary(SPLIT_REASON_BYTES_MAX);
            Some(Split {
                reason: facts.split_reason[..length].to_owned(),
                ..split
            })
        })
    }

    /// Returns why a shard should not be split now.
    fn split_obstacle(&self, shard_id: u32) -> Option<String> {
        let (Some(wanted), Some(facts)) = (self.layout.shards.get(&shard_id), self.facts(shard_id))
        else {
            return Some("it has no leader".to_owned());
        };
        let of_node = |id: &u64| match self
            .observed
            .nodes
            .get(id)
            .filter(|node| node.has_answered())
        {
            _ if self.state(*id).is_leaving() => Some(format!("node {id} is leaving")),
            // Both shards rewrite the files that they share at first.
            Some(node) if node.free_bytes <= facts.bytes => Some(format!(
                "node {id} has less free space than the shard's size"
            )),
            Some(node) if !node.is_ready => Some(format!("node {id} is not ready")),
            Some(_) if self.works(*id) && !facts.unreached.contains(id) => None,
            _ => Some(format!("node {id} is down")),
        };
        let is_settled = wanted.moving.is_none()
            && wanted.voters.iter().eq(&facts.voters)
            && !facts.is_changing
            && facts.learners.is_empty()
            && facts.lost_voters.is_empty();
        wanted
            .voters
            .iter()
            .find_map(of_node)
            .or_else(|| match is_settled {
                true => {
                    (facts.lag_entries > LAG_MAX).then(|| "a replica is catching up".to_owned())
                }
                false => Some("a replica is being moved or filled".to_owned()),
            })
    }
}
