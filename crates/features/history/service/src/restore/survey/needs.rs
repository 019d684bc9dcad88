//! What commits and unlocks say about the earlier steps of their transactions, which are in other
//! shards' logs.

use cirrus_kv::tables::written_users;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::Effect;
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};

use crate::restore::cut::TimedAddress;
use crate::transactions::ledger::{LockId, commit_stored_by, one_slot};

/// Each takes a few hundred bytes. Only those near the wanted moment count, unless some shards are
/// archived much further than others.
const STEPS_MAX: usize = 4_000_000;

pub(super) fn check_steps(count: usize) -> Result<(), Failure> {
    if count <= STEPS_MAX {
        return Ok(());
    }
    let text = format!(
        "some shards were archived much further than others, so the restore has too many \
         cross-shard transactions to match (more than {STEPS_MAX} records); pass --at with a time \
         from `cirrus backup list`"
    );
    Err(Failure::new(Reason::ResultTooLarge, text))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    Lock(LockId),
    Commit(u64),
}

impl Step {
    pub(super) fn transaction_id(self) -> u64 {
        match self {
            Step::Lock(lock) => lock.transaction_id,
            Step::Commit(transaction_id) => transaction_id,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    /// The command that needs the step. `None`: it is loaded already.
    pub(super) by: Option<TimedAddress>,
    pub(super) step: Step,
    /// Where the step was taken, and when on that shard's clock.
    pub(super) slots: SlotRange,
    pub(super) step_at_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(in crate::restore) struct Needs {
    after_ms: u64,
    pub(super) list: Vec<Need>,
}

impl Needs {
    /// Creates a list that leaves out the steps up to a time, since all of these are restored.
    pub(in crate::restore) fn after(after_ms: u64) -> Needs {
        Needs {
            after_ms,
            list: Vec::new(),
        }
    }

    /// Notes that each commit among a command's effects needs its locks, since it has read what
    /// came before them. `by` is that command; `None` if it is loaded already.
    pub(in crate::restore) fn add_commits(
        &mut self,
        effects: &[Effect],
        by: Option<TimedAddress>,
    ) -> Result<(), Failure> {
        for effect in effects {
            let Some(commit) = commit_stored_by(effect)? else {
                continue;
            };
            for receipt in &commit.receipts {
                let step = Step::Lock(LockId::of_receipt(&commit, receipt));
                let slots = receipt.slots.unwrap_or_default();
                self.add(Need {
                    by,
                    step,
                    slots,
                    step_at_ms: receipt.locked_at_ms,
                })?;
            }
        }
        Ok(())
    }

    /// Notes that a command needs its commit, if it is an unlock with writes. `by` is the command's
    /// place; `None` if it is loaded already.
    pub(in crate::restore) fn add_unlock(
        &mut self,
        command: &LoggedCommand<'_>,
        by: Option<TimedAddress>,
    ) -> Result<(), Failure> {
        if !command.is_unlock() || written_users(command.effects).is_empty() {
            return Ok(());
        }
        let step = Step::Commit(command.record.transaction_id);
        let slots = one_slot(command.record.home_slot);
        self.add(Need {
            by,
            step,
            slots,
            step_at_ms: command.committed_at_ms(),
        })
    }

    fn add(&mut self, need: Need) -> Result<(), Failure> {
        // Earlier steps are restored wherever the cut lies.
        if need.step_at_ms > self.after_ms {
            self.list.push(need);
        }
        check_steps(self.list.len())
    }
}
