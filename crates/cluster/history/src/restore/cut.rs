//! Decides where a restore ends in each shard's log, so that it has every transaction completely or
//! not at all.
//!
//! ```text
//! home           ───────────commit───────────────forget──
//!                          ↗      ↘             ↗
//! another shard  ──────lock────────────release───────────
//! ```
//! A cut that has a step must have the steps that point to it. A cut at one time nearly always
//! does, since the steps pass their clocks on. What remains open at such a cut is then finished
//! from the commit records. All of this is pure.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_kv::tables::slot_of;
use cirrus_proto::internal::v1::{Effect, LogCursor};
use cirrus_proto::v1::{ChangeAddress, SlotRange};

use crate::transactions::ledger::Ledger;

/// Returns the first address after a cursor.
pub(super) fn next_address(cursor: &LogCursor) -> ChangeAddress {
    ChangeAddress {
        shard_id: cursor.shard_id,
        index: cursor.index + 1,
        number: 0,
    }
}

/// For each shard, the index and the number of the first command that is left out. Of other shards,
/// everything is left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ends(BTreeMap<u32, (u64, u32)>);

impl Ends {
    pub(super) fn include(&self, address: ChangeAddress) -> bool {
        self.0
            .get(&address.shard_id)
            .is_some_and(|end| (address.index, address.number) < *end)
    }

    pub(super) fn set_before(&mut self, address: ChangeAddress) {
        self.0
            .insert(address.shard_id, (address.index, address.number));
    }
}

/// One command, the effect, can only be restored together with another one, its cause.
#[derive(Clone, Copy, Debug)]
pub(super) struct Dependency {
    pub(super) transaction_id: u64,
    /// With its time. `None`: it is loaded already.
    pub(super) effect: Option<(ChangeAddress, u64)>,
    /// `None`: it was not found.
    pub(super) cause: Option<ChangeAddress>,
}

impl Dependency {
    fn is_broken_by(&self, ends: &Ends) -> bool {
        self.effect.is_none_or(|(effect, _)| ends.include(effect))
            && !self.cause.is_some_and(|cause| ends.include(cause))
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
        until_stable(dependencies, |dependency| {
            let (effect, _) = dependency
                .effect
                .filter(|_| dependency.is_broken_by(&available))?;
            available.set_before(effect);
            Some(())
        });
        let within = |(shard_id, end): (&u32, &(u64, u32))| {
            Some((*shard_id, *end.min(available.0.get(shard_id)?)))
        };
        let mut ends = Ends(wanted.0.iter().filter_map(within).collect());
        until_stable(dependencies, |dependency| {
            let cause = dependency
                .cause
                .filter(|cause| dependency.is_broken_by(&ends) && available.include(*cause))?;
            ends.set_before(ChangeAddress {
                number: cause.number + 1,
                ..cause
            });
            Some(())
        });
        let effects = dependencies
            .iter()
            .filter_map(|dependency| dependency.effect);
        let left_out =
            effects.filter(|(effect, _)| wanted.include(*effect) && !ends.include(*effect));
        let complete_until_ms = left_out
            .map(|(_, at_ms)| at_ms.saturating_sub(1))
            .min()
            .unwrap_or(u64::MAX);
        let broken = dependencies
            .iter()
            .filter(|dependency| dependency.is_broken_by(&ends));
        Cut {
            torn: broken.map(|dependency| dependency.transaction_id).collect(),
            complete_until_ms,
            ends,
        }
    }
}

/// Goes through the dependencies until `mend` has nothing to do. It moves ends in one direction
/// only, so this comes to an end.
fn until_stable(dependencies: &[Dependency], mut mend: impl FnMut(&Dependency) -> Option<()>) {
    while dependencies.iter().filter_map(&mut mend).count() > 0 {}
}

/// Returns the writes of committed transactions that their shards have not applied at the cut, with
/// their slots. They are still sealed. A shard has not applied them if it holds a lock with one of
/// the record's tokens. All other locks belong to no commit, and just vanish.
pub(super) fn unreleased_writes<'l>(
    shards: &[(SlotRange, &'l Ledger)],
) -> Vec<(SlotRange, &'l Effect)> {
    let mut writes = Vec::new();
    for (slots, ledger) in shards {
        let held: BTreeSet<_> = ledger.locks().collect();
        for commit in shards
            .iter()
            .flat_map(|(slots, ledger)| ledger.own_commits(Some(*slots)))
        {
            if commit
                .receipts
                .iter()
                .any(|receipt| held.contains(&(commit.transaction_id, receipt.token)))
            {
                let with_slots = commit
                    .writes
                    .iter()
                    .filter_map(|write| Some((slot_of(write.table(), &write.key)?, write)));
                writes.extend(with_slots.filter(|(slot, _)| slots.covers(*slot)));
            }
        }
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transactions::examples::{BOB, commit, lock, write};

    fn at(shard_id: u32, index: u64) -> ChangeAddress {
        ChangeAddress {
            shard_id,
            index,
            number: 0,
        }
    }

    fn ends<const SHARDS: usize>(indexes: [u64; SHARDS]) -> Ends {
        Ends((1..).zip(indexes.map(|index| (index, 0))).collect())
    }

    fn needs(effect: ChangeAddress, cause: Option<ChangeAddress>) -> Dependency {
        Dependency {
            transaction_id: 7,
            effect: Some((effect, 10 * effect.index)),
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
        assert_eq!(
            cut.ends,
            Ends([(1, (3, 0)), (2, (6, 1)), (3, (7, 1))].into())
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

    fn unreleased(shards: &[(u32, u32, &Ledger)]) -> Vec<Effect> {
        let shards: Vec<_> = shards
            .iter()
            .map(|&(first, last, ledger)| (SlotRange { first, last }, ledger))
            .collect();
        unreleased_writes(&shards)
            .into_iter()
            .map(|(_, write)| write.clone())
            .collect()
    }

    #[test]
    fn a_commit_is_finished_only_under_a_lock_with_its_token() {
        let home = ledger(&[commit(7, 70, 1, 2)]);
        let none = Ledger::default();
        let with = |home, other: &Ledger| unreleased(&[(0, 8191, home), (8192, 16383, other)]);
        assert_eq!(with(&home, &ledger(&[lock(7, 70, 1)])), [write(BOB, 7)]);
        assert_eq!(
            with(&home, &ledger(&[lock(7, 71, 1)])),
            [],
            "a late copy of the Lock"
        );
        assert_eq!(with(&home, &none), [], "released");
        assert_eq!(with(&none, &ledger(&[lock(7, 70, 1)])), [], "not committed");
    }

    #[test]
    fn after_splits_only_the_halves_with_the_slots_count() {
        let home = ledger(&[commit(7, 70, 1, 2)]);
        let locked = ledger(&[lock(7, 70, 1)]);
        let none = Ledger::default();
        let with = |[a, b, c, d]: [&Ledger; 4]| {
            unreleased(&[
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
            "bob's half has released"
        );
        assert_eq!(
            with([&none, &home, &locked, &locked]),
            [],
            "an inherited record"
        );
    }
}
