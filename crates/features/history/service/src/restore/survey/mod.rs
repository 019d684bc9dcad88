//! Reads the logs around the wanted moment of a restore, and finds out which steps of transactions
//! depend on which.

mod needs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cirrus_archive::ArchivedLog;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{LogCursor, LoggedProposal};
use cirrus_proto::v1::{ChangeAddress, SlotRange};
use cirrus_proto::{Failure, Reason};

pub(super) use self::needs::Needs;
use self::needs::{Need, Step, check_steps};
use super::cut::{Cut, Dependency, Ends, TimedAddress, next_address};
use super::plan::{LEEWAY_MS, RestorePlan};
use crate::transactions::ledger::{Ledger, LockId, commit_stored_by};

#[derive(Default)]
pub(super) struct Survey {
    loaded: Vec<LoadedShard>,
    /// The transactions whose commit records exist where the loaded parts end.
    loaded_commits: BTreeSet<u64>,
    wanted: Ends,
    available: Ends,
    needs: Needs,
    steps: BTreeMap<Step, ChangeAddress>,
    /// Where each lock is dropped, in each shard that has it after splits. `None`: it is held where
    /// the survey ends.
    unlocks: BTreeMap<LockId, Vec<Option<ChangeAddress>>>,
    forgets: Vec<Forget>,
    splits: Vec<Dependency>,
}

/// How far a data shard was loaded before the survey.
struct LoadedShard {
    slots: SlotRange,
    until_ms: u64,
}

/// A command that deletes a commit record, with one of the record's locks.
struct Forget {
    command: TimedAddress,
    lock: LockId,
}

/// How far the survey has read one shard's log.
struct ShardReading {
    cursor: LogCursor,
    ledger: Ledger,
    /// The time up to which to read. It is known once the wanted moment is passed.
    until_ms: Option<u64>,
}

impl ShardReading {
    fn has_passed_moment(&self) -> bool {
        self.until_ms.is_some()
    }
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
        if let Some(slots) = cursor.slots {
            self.loaded.push(LoadedShard {
                slots,
                until_ms: loaded_ms,
            });
        }
        for commit in ledger.home_commits(cursor.slots) {
            self.loaded_commits.insert(commit.transaction_id);
        }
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
        let mut pending = vec![ShardReading {
            cursor,
            ledger,
            until_ms: None,
        }];
        let mut log = ArchivedLog::new(plan.archive.clone());
        while let Some(mut shard) = pending.pop() {
            let end = self
                .read_shard(plan, &mut log, &mut shard, &mut pending)
                .await?;
            if !shard.has_passed_moment() {
                self.wanted.set_before(end);
            }
            self.add_end(end, &shard.ledger);
        }
        Ok(())
    }

    /// Reads one shard's log, and returns the first address that was not read. Adds the shards that
    /// are split off to `pending`.
    async fn read_shard(
        &mut self,
        plan: &RestorePlan,
        log: &mut ArchivedLog,
        shard: &mut ShardReading,
        pending: &mut Vec<ShardReading>,
    ) -> Result<ChangeAddress, Failure> {
        let shard_id = shard.cursor.shard_id;
        let wanted = plan.wanted_commands(shard_id, u64::MAX);
        loop {
            let next_segment = match plan.read(log, &shard.cursor).await {
                // What comes after the wanted moment may help, but is not required.
                Err(Failure {
                    reason: Reason::HistoryPurged | Reason::ArchiveDamaged,
                    ..
                }) if shard.has_passed_moment() => None,
                other => other?,
            };
            let Some(segment) = next_segment else {
                return Ok(next_address(&shard.cursor));
            };

            for entry in &segment.entries {
                for command in entry.commands(shard_id) {
                    let LoggedCommand { address, at_ms, .. } = command;
                    if !shard.has_passed_moment() && !wanted.include(address, at_ms) {
                        self.wanted.set_before(address);
                        shard.until_ms = Some(at_ms + LEEWAY_MS);
                    }
                    if let Some(until_ms) = shard.until_ms
                        && (at_ms > until_ms || plan.forbids(address))
                    {
                        return Ok(address);
                    }
                    self.add(&command, shard.cursor.slots, &mut shard.ledger)?;
                }

                if let Some(child) = shard.cursor.pass(entry) {
                    self.add_split(last_address(entry, shard_id), &child);
                    pending.push(ShardReading {
                        cursor: child,
                        ledger: shard.ledger.clone(),
                        until_ms: shard.until_ms,
                    });
                }
            }
            shard.cursor.finish(&segment);
        }
    }

    /// Notes a command, and applies it to its shard's ledger.
    fn add(
        &mut self,
        command: &LoggedCommand<'_>,
        slots: Option<SlotRange>,
        ledger: &mut Ledger,
    ) -> Result<(), Failure> {
        let address = command.address;
        let timed_address = TimedAddress {
            address,
            at_ms: command.at_ms,
        };
        self.needs
            .add_commits(command.effects, Some(timed_address))?;
        self.needs.add_unlock(command, Some(timed_address))?;

        for effect in command.effects {
            if let Some(commit) = commit_stored_by(effect)? {
                self.steps
                    .insert(Step::Commit(commit.transaction_id), address);
            }
            if let Some(commit) = ledger.forgotten_by(effect, slots) {
                for receipt in &commit.receipts {
                    self.forgets.push(Forget {
                        command: timed_address,
                        lock: LockId::of_receipt(commit, receipt),
                    });
                }
            }
        }

        // An effect replaces a whole bucket of locks, so only a comparison shows which of them the
        // command has taken or dropped.
        let locks_before: BTreeSet<LockId> = ledger.locks().collect();
        ledger.apply(command.effects)?;
        let locks_after: BTreeSet<LockId> = ledger.locks().collect();
        for taken in locks_after.difference(&locks_before) {
            self.steps.insert(Step::Lock(*taken), address);
        }
        for dropped in locks_before.difference(&locks_after) {
            let unlocks = self.unlocks.entry(*dropped).or_default();
            unlocks.push(Some(address));
        }

        check_steps(self.steps.len())
    }

    /// Notes that nothing of a new shard can be restored without the command that split it off.
    fn add_split(&mut self, split: ChangeAddress, child: &LogCursor) {
        let first_command = TimedAddress {
            address: next_address(child),
            at_ms: child.clock_ms,
        };
        self.splits.push(Dependency {
            transaction_id: 0,
            effect: Some(first_command),
            cause: Some(split),
        });
    }

    /// Notes the first command of a shard that was not read, and the locks that are still held
    /// there.
    fn add_end(&mut self, end: ChangeAddress, ledger: &Ledger) {
        self.available.set_before(end);
        for lock in ledger.locks() {
            self.unlocks.entry(lock).or_default().push(None);
        }
    }

    /// Makes a command depend on the end of a lock, in each shard that has the lock.
    fn on_unlocks(
        &self,
        lock: LockId,
        effect: Option<TimedAddress>,
    ) -> impl Iterator<Item = Dependency> {
        let unlocks = self.unlocks.get(&lock).into_iter().flatten();
        unlocks.map(move |unlock| Dependency {
            transaction_id: lock.transaction_id,
            effect,
            cause: *unlock,
        })
    }

    /// Whether a shard that may have the needed step is loaded up to the step's time.
    fn is_loaded_past(&self, need: &Need) -> bool {
        self.loaded.iter().any(|shard| {
            let overlaps =
                shard.slots.first <= need.slots.last && need.slots.first <= shard.slots.last;
            overlaps && need.step_at_ms <= shard.until_ms
        })
    }

    /// Adds the dependencies that follow from a need.
    fn add_dependencies(&self, need: &Need, dependencies: &mut Vec<Dependency>) {
        let transaction_id = need.step.transaction_id();
        let cause = self.steps.get(&need.step).copied();

        // A step that the survey has not seen is either loaded already, or missing.
        let is_step_loaded = cause.is_none() && self.is_loaded_past(need);
        if !is_step_loaded {
            dependencies.push(Dependency {
                transaction_id,
                effect: need.by,
                cause,
            });
        }

        // If the commit is loaded and its record is gone already, only the unlocks themselves have
        // its writes. So they must be restored.
        let has_record = self.loaded_commits.contains(&transaction_id);
        if has_record {
            return;
        }
        match (need.step, need.by) {
            // A loaded commit names one of its locks, which an unlock drops.
            (Step::Lock(lock), None) => dependencies.extend(self.on_unlocks(lock, None)),
            // An unlock names its loaded commit.
            (Step::Commit(_), Some(unlock)) if is_step_loaded => dependencies.push(Dependency {
                transaction_id,
                effect: None,
                cause: Some(unlock.address),
            }),
            _ => {}
        }
    }

    /// Returns the cut for all that was read.
    pub(super) fn cut(mut self) -> Cut {
        let mut dependencies = std::mem::take(&mut self.splits);
        for need in &self.needs.list {
            self.add_dependencies(need, &mut dependencies);
        }
        // Without its record, a commit cannot be finished. So a forget needs all the unlocks.
        for forget in &self.forgets {
            dependencies.extend(self.on_unlocks(forget.lock, Some(forget.command)));
        }
        Cut::new(&self.wanted, self.available, &dependencies)
    }
}

/// Returns the address of an entry's last command. If the entry has a split, it is that command.
fn last_address(entry: &LoggedProposal, shard_id: u32) -> ChangeAddress {
    ChangeAddress {
        shard_id,
        index: entry.index,
        number: entry.commands(shard_id).count().saturating_sub(1) as u32,
    }
}
