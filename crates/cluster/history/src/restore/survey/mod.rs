//! Reads the logs around the wanted moment of a restore, and finds out which steps of transactions
//! depend on which.

mod needs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cirrus_archive::ArchivedLog;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::LogCursor;
use cirrus_proto::v1::{ChangeAddress, SlotRange};
use cirrus_proto::{Failure, Reason};

pub(super) use self::needs::Needs;
use self::needs::{Step, check_steps};
use super::cut::{Cut, Dependency, Ends, next_address};
use super::plan::{LEEWAY_MS, RestorePlan};
use crate::transactions::ledger::{Ledger, LockId, commit_stored_by};

#[derive(Default)]
pub(super) struct Survey {
    /// The slots of each shard, and the time up to which it is loaded.
    loaded: Vec<(SlotRange, u64)>,
    /// The transactions whose commit records exist at these places.
    loaded_commits: BTreeSet<u64>,
    wanted: Ends,
    available: Ends,
    needs: Needs,
    steps: BTreeMap<Step, ChangeAddress>,
    /// Where each lock is dropped, in each shard that has it after splits. `None`: it is held where
    /// the survey ends.
    unlocks: BTreeMap<LockId, Vec<Option<ChangeAddress>>>,
    /// The commands that delete commit records, with their times and each of the record's locks.
    forgets: Vec<((ChangeAddress, u64), LockId)>,
    splits: Vec<Dependency>,
}

impl Survey {
    /// Notes how far a shard is loaded, and what the loaded part needs.
    pub(super) fn add_loaded(
        &mut self,
        cursor: &LogCursor,
        loaded_ms: u64,
        ledger: &Ledger,
        needs: Needs,
    ) {
        self.loaded
            .extend(cursor.slots.map(|slots| (slots, loaded_ms)));
        self.loaded_commits.extend(
            ledger
                .own_commits(cursor.slots)
                .map(|commit| commit.transaction_id),
        );
        self.needs.list.extend(needs.list);
    }

    /// Reads a shard's log, and those of the shards that were split off it, up to the wanted moment
    /// and a little further.
    pub(super) async fn read(
        &mut self,
        plan: &RestorePlan,
        cursor: LogCursor,
        ledger: Ledger,
    ) -> Result<(), Failure> {
        // The time up to which to read is known once the wanted moment is passed.
        let mut open = vec![(cursor, ledger, None::<u64>)];
        let mut log = ArchivedLog::new(plan.archive.clone());
        while let Some((mut cursor, mut ledger, mut last_ms)) = open.pop() {
            let shard_id = cursor.shard_id;
            let includes = plan.includes(cursor.shard_id, u64::MAX);
            let end = 'log: loop {
                let segment = match plan.read(&mut log, &cursor).await {
                    // What comes after the wanted moment may help, but is not required.
                    Err(Failure {
                        reason: Reason::HistoryPurged | Reason::ArchiveDamaged,
                        ..
                    }) if last_ms.is_some() => None,
                    other => other?,
                };
                let Some(segment) = segment else {
                    break next_address(&cursor);
                };
                for entry in &segment.entries {
                    for command in entry.commands(shard_id) {
                        if last_ms.is_none() && !includes(command.address, command.at_ms) {
                            self.wanted.set_before(command.address);
                            last_ms = Some(command.at_ms + LEEWAY_MS);
                        }
                        if last_ms.is_some_and(|last_ms| {
                            command.at_ms > last_ms || plan.forbids(command.address)
                        }) {
                            break 'log command.address;
                        }
                        self.add(&command, cursor.slots, &mut ledger)?;
                    }
                    if let Some(child) = cursor.pass(entry) {
                        let number = entry.commands(shard_id).count().saturating_sub(1) as u32;
                        self.add_split(
                            ChangeAddress {
                                shard_id,
                                index: entry.index,
                                number,
                            },
                            &child,
                        );
                        open.push((child, ledger.clone(), last_ms));
                    }
                }
                cursor.finish(&segment);
            };
            if last_ms.is_none() {
                self.wanted.set_before(end);
            }
            self.add_end(end, &ledger);
        }
        Ok(())
    }

    /// Notes a command, and applies it to its shard's ledger.
    fn add(
        &mut self,
        command: &LoggedCommand<'_>,
        slots: Option<SlotRange>,
        ledger: &mut Ledger,
    ) -> Result<(), Failure> {
        let address = command.address;
        let place = (command.address, command.at_ms);
        self.needs.add_commits(command.effects, Some(place))?;
        self.needs.add_release(command, Some(place))?;
        for effect in command.effects {
            self.steps.extend(
                commit_stored_by(effect)?
                    .map(|commit| (Step::Commit(commit.transaction_id), address)),
            );
            if let Some(commit) = ledger.forgotten_by(effect, slots) {
                self.forgets.extend(
                    commit
                        .receipts
                        .iter()
                        .map(|receipt| (place, (commit.transaction_id, receipt.token))),
                );
            }
        }
        let before: BTreeSet<LockId> = ledger.locks().collect();
        ledger.apply(command.effects)?;
        let after: BTreeSet<LockId> = ledger.locks().collect();
        self.steps.extend(
            after
                .difference(&before)
                .map(|lock| (Step::Lock(*lock), address)),
        );
        before
            .difference(&after)
            .for_each(|lock| self.unlocks.entry(*lock).or_default().push(Some(address)));
        check_steps(self.steps.len())
    }

    /// Nothing of a new shard can be restored without the split, which is the last command in its
    /// entry.
    fn add_split(&mut self, split: ChangeAddress, child: &LogCursor) {
        let effect = Some((next_address(child), child.clock_ms));
        self.splits.push(Dependency {
            transaction_id: 0,
            effect,
            cause: Some(split),
        });
    }

    /// Notes the first command of a shard that was not read.
    fn add_end(&mut self, end: ChangeAddress, ledger: &Ledger) {
        self.available.set_before(end);
        ledger
            .locks()
            .for_each(|lock| self.unlocks.entry(lock).or_default().push(None));
    }

    /// Makes a command depend on the end of a lock.
    fn on_unlocks(
        &self,
        lock: LockId,
        effect: Option<(ChangeAddress, u64)>,
    ) -> impl Iterator<Item = Dependency> {
        let unlocks = self.unlocks.get(&lock).into_iter().flatten();
        unlocks.map(move |unlock| Dependency {
            transaction_id: lock.0,
            effect,
            cause: *unlock,
        })
    }

    /// Returns the cut for all that was read.
    pub(super) fn cut(mut self) -> Cut {
        let mut dependencies = std::mem::take(&mut self.splits);
        for need in &self.needs.list {
            let transaction_id = need.step.transaction_id();
            let cause = self.steps.get(&need.step).copied();
            let has_it = |(slots, loaded_ms): &(SlotRange, u64)| {
                slots.first <= need.slots.last
                    && need.slots.first <= slots.last
                    && need.step_at_ms <= *loaded_ms
            };
            if cause.is_some() || !self.loaded.iter().any(has_it) {
                dependencies.push(Dependency {
                    transaction_id,
                    effect: need.by,
                    cause,
                });
            }
            // If the commit is loaded and its record is gone already, only the releases themselves
            // have its writes.
            match (need.step, need.by) {
                _ if self.loaded_commits.contains(&transaction_id) => {}
                (Step::Lock(lock), None) => dependencies.extend(self.on_unlocks(lock, None)),
                (Step::Commit(_), Some((release, _)))
                    if cause.is_none() && self.loaded.iter().any(has_it) =>
                {
                    dependencies.push(Dependency {
                        transaction_id,
                        effect: None,
                        cause: Some(release),
                    });
                }
                _ => {}
            }
        }
        for (forget, lock) in &self.forgets {
            dependencies.extend(self.on_unlocks(*lock, Some(*forget)));
        }
        Cut::new(&self.wanted, self.available, &dependencies)
    }
}
