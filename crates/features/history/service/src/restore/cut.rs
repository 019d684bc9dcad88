//! Decides where a restore ends in each shard's log, so that it has every transaction completely or
//! not at all.
//!
//! ```text
//! home           ───────────commit───────────────forget──
//!                          ↗      ↘             ↗
//! another shard  ──────lock────────────unlock────────────
//! ```
//! A cut that has a step must have the steps that point to it. A cut at one time nearly always
//! does, since the steps pass their clocks on. What remains open at such a cut is then finished
//! from the commit records. All of this is pure.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_kv::tables::slot_of;
use cirrus_proto::internal::v1::{Effect, LogCursor};
use cirrus_proto::v1::{ChangeAddress, SlotRange};

use crate::transactions::ledger::{Ledger, LockId};

/// Returns the first address after a cursor.
pub(super) fn next_address(cursor: &LogCursor) -> ChangeAddress {
    ChangeAddress {
        shard_id: cursor.shard_id,
        index: cursor.index + 1,
        number: 0,
    }
}

/// A command's address, and its time on its shard's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimedAddress {
    pub(super) address: ChangeAddress,
    pub(super) at_ms: u64,
}

/// A command's place within one shard's log. Places compare in the order of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    index: u64,
    number: u32,
}

impl Place {
    fn of(address: ChangeAddress) -> Place {
        Place {
            index: address.index,
            number: address.number,
        }
    }
}

/// Where the shards' logs end. Of a shard without an end, everything is left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ends {
    /// By shard.
    first_left_out: BTreeMap<u32, Place>,
}

impl Ends {
    /// The reverse of [`Self::first_addresses_left_out`].
    pub(super) fn before(addresses: &[ChangeAddress]) -> Ends {
        let mut ends = Ends::default();
        for address in addresses {
            ends.set_before(*address);
        }
        ends
    }

    /// Returns the form in which the ends are stored.
    pub(super) fn first_addresses_left_out(&self) -> Vec<ChangeAddress> {
        let address = |(shard_id, place): (&u32, &Place)| ChangeAddress {
            shard_id: *shard_id,
            index: place.index,
            number: place.number,
        };
        self.first_left_out.iter().map(address).collect()
    }

    pub(super) fn include(&self, address: ChangeAddress) -> bool {
        self.first_left_out
            .get(&address.shard_id)
            .is_some_and(|end| Place::of(address) < *end)
    }

    pub(super) fn set_before(&mut self, address: ChangeAddress) {
        self.first_left_out
            .insert(address.shard_id, Place::of(address));
    }

    fn set_after(&mut self, address: ChangeAddress) {
        self.set_before(ChangeAddress {
            number: address.number + 1,
            ..address
        });
    }

    /// Returns the ends that include only what both include.
    fn intersection(&self, other: &Ends) -> Ends {
        let mut first_left_out = BTreeMap::new();
        for (shard_id, end) in &self.first_left_out {
            if let Some(other_end) = other.first_left_out.get(shard_id) {
                first_left_out.insert(*shard_id, *end.min(other_end));
            }
        }
        Ends { first_left_out }
    }

    /// Moves the ends back until they include no effect without its cause, apart from the effects
    /// that are loaded already. A move may leave out further causes, so this takes several rounds.
    fn leave_out_effects_without_causes(&mut self, dependencies: &[Dependency]) {
        let mut has_moved = true;
        while has_moved {
            has_moved = false;
            for dependency in dependencies {
                if let Some(effect) = dependency.effect
                    && dependency.is_broken_by(self)
                {
                    self.set_before(effect.address);
                    has_moved = true;
                }
            }
        }
    }

    /// Moves the ends forward until they include the causes of their effects, as far as these are
    /// available. A move may include further effects, so this takes several rounds.
    fn add_causes(&mut self, dependencies: &[Dependency], available: &Ends) {
        let mut has_moved = true;
        while has_moved {
            has_moved = false;
            for dependency in dependencies {
                if let Some(cause) = dependency.cause
                    && dependency.is_broken_by(self)
                    && available.include(cause)
                {
                    self.set_after(cause);
                    has_moved = true;
                }
            }
        }
    }
}

/// One command, the effect, can only be restored together with another one, its cause.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dependency {
    /// 0 if the cause is a split.
    pub(super) transaction_id: u64,
    /// `None`: it is loaded already.
    pub(super) effect: Option<TimedAddress>,
    /// `None`: it was not found.
    pub(super) cause: Option<ChangeAddress>,
}

impl Dependency {
    /// Whether a restore up to these ends would have the effect without the cause.
    fn is_broken_by(&self, ends: &Ends) -> bool {
        let has_effect = self
            .effect
            .is_none_or(|effect| ends.include(effect.address));
        let has_cause = self.cause.is_some_and(|cause| ends.include(cause));
        has_effect && !has_cause
    }
}

#[derive(Debug)]
pub(super) struct Cut {
    pub(super) ends: Ends,
    /// No wanted change up to this time is left out.
    pub(super) complete_until_ms: u64,
    /// The transactions that no cut can make whole.
    pub(super) torn: BTreeSet<u64>,
}

impl Cut {
    /// Returns the cut that is nearest to the wanted one. It adds the causes that are available,
    /// and leaves out the effects of the others.
    pub(super) fn new(wanted: &Ends, mut available: Ends, dependencies: &[Dependency]) -> Cut {
        available.leave_out_effects_without_causes(dependencies);
        let mut ends = wanted.intersection(&available);
        ends.add_causes(dependencies, &available);

        let mut complete_until_ms = u64::MAX;
        let mut torn = BTreeSet::new();
        for dependency in dependencies {
            if let Some(effect) = dependency.effect
                && wanted.include(effect.address)
                && !ends.include(effect.address)
            {
                complete_until_ms = complete_until_ms.min(effect.at_ms.saturating_sub(1));
            }
            if dependency.is_broken_by(&ends) {
                torn.insert(dependency.transaction_id);
            }
        }
        Cut {
            ends,
            complete_until_ms,
            torn,
        }
    }
}

/// Returns the writes of committed transactions that their shards have not applied at the cut, with
/// their slots, in order. They are still sealed. A shard has not applied them if it holds a lock
/// with one of the record's tokens. All other locks belong to no commit, and just vanish.
pub(super) fn outstanding_writes<'l>(
    shards: &[(SlotRange, &'l Ledger)],
) -> Vec<(SlotRange, &'l Effect)> {
    let mut commits = Vec::new();
    for (slots, ledger) in shards {
        commits.extend(ledger.home_commits(Some(*slots)));
    }
    // Transactions that have shared a lock may write the same keys.
    commits.sort_by_key(|commit| commit.depth);

    let mut writes = Vec::new();
    for (slots, ledger) in shards {
        let held: BTreeSet<LockId> = ledger.locks().collect();
        for &commit in &commits {
            let is_outstanding = commit
                .receipts
                .iter()
                .any(|receipt| held.contains(&LockId::of_receipt(commit, receipt)));
            if !is_outstanding {
                continue;
            }
            for write in &commit.writes {
                if let Some(slot) = slot_of(write.table(), &write.key)
                    && slots.covers(slot)
                {
                    writes.push((slot, write));
                }
            }
        }
    }
    writes
}

#[cfg(test)]
mod tests {
    use cirrus_kv::effect;
    use cirrus_kv::transactions::locks;
    use cirrus_proto::internal::v1::Table;
    use prost::Message as _;

    use super::*;
    use crate::transactions::examples::{BOB, commit, lock, write};
    use crate::transactions::ledger::commit_stored_by;

    fn at(shard_id: u32, index: u64) -> ChangeAddress {
        ChangeAddress {
            shard_id,
            index,
            number: 0,
        }
    }

    fn ends<const SHARDS: usize>(indexes: [u64; SHARDS]) -> Ends {
        let places = indexes.map(|index| Place { index, number: 0 });
        Ends {
            first_left_out: (1..).zip(places).collect(),
        }
    }

    fn needs(effect: ChangeAddress, cause: Option<ChangeAddress>) -> Dependency {
        Dependency {
            transaction_id: 7,
            effect: Some(TimedAddress {
                address: effect,
                at_ms: 10 * effect.index,
            }),
            cause,
        }
    }

    #[test]
    fn causes_are_added_and_so_are_theirs() {
        let dependencies = [
            needs(at(2, 5), Some(at(3, 7))),
            needs(at(1, 2), Some(at(2, 6))),
        ];
        let cut = Cut::new(&ends([3, 3, 3]), ends([9, 9, 9]), &dependencies);
        let place = |index, number| Place { index, number };
        assert_eq!(
            cut.ends.first_left_out,
            BTreeMap::from([(1, place(3, 0)), (2, place(6, 1)), (3, place(7, 1))])
        );
        assert_eq!((cut.complete_until_ms, cut.torn.len()), (u64::MAX, 0));
    }

    #[test]
    fn what_follows_from_a_missing_cause_is_left_out() {
        let dependencies = [
            needs(at(2, 5), Some(at(1, 7))),
            needs(at(1, 6), None),
            needs(at(3, 2), Some(at(2, 4))),
        ];
        let cut = Cut::new(&ends([9, 9, 9]), ends([9, 9, 9]), &dependencies);
        assert_eq!(
            (cut.ends, cut.complete_until_ms, cut.torn.len()),
            (ends([6, 5, 9]), 49, 0)
        );
    }

    #[test]
    fn a_loaded_step_without_its_cause_is_reported() {
        let loaded = |transaction_id, cause| Dependency {
            transaction_id,
            effect: None,
            cause,
        };
        let cut = Cut::new(
            &ends([3]),
            ends([9]),
            &[loaded(1, None), loaded(2, Some(at(1, 5)))],
        );
        assert!(cut.ends.include(at(1, 5)));
        assert_eq!(cut.torn, [1].into());
    }

    fn ledger(effects: &[Effect]) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.apply(effects).unwrap();
        ledger
    }

    fn outstanding(shards: &[(u32, u32, &Ledger)]) -> Vec<Effect> {
        let shards: Vec<_> = shards
            .iter()
            .map(|&(first, last, ledger)| (SlotRange { first, last }, ledger))
            .collect();
        outstanding_writes(&shards)
            .into_iter()
            .map(|(_, write)| write.clone())
            .collect()
    }

    #[test]
    fn a_commit_is_finished_only_under_a_lock_with_its_token() {
        let home = ledger(&[commit(7, 70, 1, 2)]);
        let none = Ledger::default();
        let with = |home, other: &Ledger| outstanding(&[(0, 8191, home), (8192, 16383, other)]);
        assert_eq!(with(&home, &ledger(&[lock(7, 70, 1)])), [write(BOB, 7)]);
        assert_eq!(
            with(&home, &ledger(&[lock(7, 71, 1)])),
            [],
            "a late copy of the Lock"
        );
        assert_eq!(with(&home, &none), [], "unlocked");
        assert_eq!(with(&none, &ledger(&[lock(7, 70, 1)])), [], "not committed");
    }

    #[test]
    fn commits_under_a_shared_lock_are_finished_in_their_order() {
        let mut successor = commit(3, 30, 1, 2);
        let mut record = commit_stored_by(&successor).unwrap().unwrap();
        record.depth = 1;
        successor = effect::put(Table::Meta, successor.key, record.encode_to_vec().into());
        let home = ledger(&[successor, commit(7, 70, 1, 2)]);

        let mut other_bucket = lock(3, 30, 1);
        other_bucket.key = [locks::PREFIX, &[1]].concat().into();
        let locked = ledger(&[other_bucket, lock(7, 70, 1)]);

        let writes = outstanding(&[(0, 8191, &home), (8192, 16383, &locked)]);
        assert_eq!(writes, [write(BOB, 7), write(BOB, 3)]);
    }

    #[test]
    fn after_splits_only_the_halves_with_the_slots_count() {
        let home = ledger(&[commit(7, 70, 1, 2)]);
        let locked = ledger(&[lock(7, 70, 1)]);
        let none = Ledger::default();
        let with = |[a, b, c, d]: [&Ledger; 4]| {
            outstanding(&[
                (0, 4095, a),
                (4096, 8191, b),
                (8192, 12287, c),
                (12288, 16383, d),
            ])
        };
        assert_eq!(with([&home, &home, &locked, &locked]), [write(BOB, 7)]);
        assert_eq!(
            with([&home, &home, &locked, &none]),
            [],
            "bob's half has unlocked"
        );
        assert_eq!(
            with([&none, &home, &locked, &locked]),
            [],
            "an inherited record"
        );
    }
}
