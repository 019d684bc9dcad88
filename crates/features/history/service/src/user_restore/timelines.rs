//! Which transactions each user's data contains, at each place in the user's log.
//!
//! A write adds its transaction to the user's data. A restore returns the data to an earlier state,
//! which takes some transactions out, and may put others back in. Either *switches* the user's part
//! of a transaction, so the data contains that part after an odd number of switches.
//!
//! ```text
//! step  ada's log                    switches   her data then contains
//! 0     T1: pays bob                 T1         T1
//! 1     T2: pays eve                 T2         T1, T2
//! 2     restore to before step 1     T2         T1
//! 3     T3: a message from bob       T3         T1, T3
//! 4     restore to before step 2     T3, T2     T1, T2
//! ```
//!
//! Timelines begin somewhere in the log. A restore that crosses this beginning switches
//! transactions that are not known. They count as one, which all users of that restore share.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::v1::{ChangeAddress, Moment};
use cirrus_proto::{Failure, Reason};

use super::restore_id::has_partners;

/// For all timelines together.
const BYTES_MAX: usize = 256 << 20;
/// What a user's name, a part of a transaction, and a further switch of it take in memory.
const TIMELINE_BYTES: usize = 128;
const PART_BYTES: usize = 192;
const SWITCH_BYTES: usize = 32;

/// Where and when a command has changed a user.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) address: ChangeAddress,
    pub(super) at_ms: u64,
    pub(super) committed_at_ms: u64,
}

impl Position {
    pub(super) fn of(command: &LoggedCommand<'_>) -> Position {
        Position {
            address: command.address,
            at_ms: command.at_ms,
            committed_at_ms: command.committed_at_ms(),
        }
    }

    pub(super) fn is_included_in(&self, moment: Moment) -> bool {
        moment.includes_commit(self.address, self.at_ms, self.committed_at_ms)
    }

    pub(super) fn moment_before(&self) -> Moment {
        Moment::exactly_before(self.address, self.at_ms)
    }
}

/// A command that has written to several users, or the unknown ones that a restore has switched.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The id of a transaction across shards, or of a restore; 0 if it has none.
    pub(super) id: u64,
    pub(super) parts: Vec<Part>,
    /// Set if it has run a timer or delivered messages.
    pub(super) handlers: Option<Box<HandlerRuns>>,
    /// Set if it stands for unknown transactions: the time from which timelines would know them.
    pub(super) unknown_since_ms: Option<u64>,
}

/// The timer or the messages that a transaction has used up.
#[derive(Debug)]
pub(super) struct HandlerRuns {
    /// To whom they belonged.
    pub(super) user: Bytes,
    /// The keys of their records, by receiver. That of a timer is empty.
    pub(super) record_keys: BTreeMap<Bytes, Vec<Bytes>>,
}

impl HandlerRuns {
    /// Returns the records whose handlers may have written to a user. In a batch, only the handlers
    /// of a receiver's own messages can have done so.
    pub(super) fn records_reaching(&self, user: &[u8]) -> Vec<Bytes> {
        match self.record_keys.get(user) {
            Some(keys) => keys.clone(),
            None => self.record_keys.values().flatten().cloned().collect(),
        }
    }

    fn memory_bytes(&self) -> usize {
        let mut bytes = self.user.len();
        for (receiver, keys) in &self.record_keys {
            bytes += receiver.len();
            bytes += keys.iter().map(|key| PART_BYTES + key.len()).sum::<usize>();
        }
        bytes
    }
}

/// What a transaction has written to one user.
#[derive(Debug)]
pub(super) struct Part {
    /// The user's place in [`Timelines::timelines`].
    pub(super) timeline: usize,
    /// The user's steps that switch it, in order. The first one has made it.
    pub(super) switches: Vec<usize>,
}

impl Part {
    /// Returns how often the user's first steps switch it.
    pub(super) fn switch_count(&self, step_count: usize) -> usize {
        self.switches.partition_point(|step| *step < step_count)
    }
}

/// The place of a part in [`Timelines::transactions`].
#[derive(Clone, Copy, Debug)]
pub(super) struct PartId {
    pub(super) transaction: usize,
    pub(super) part: usize,
}

/// The place of a step in [`Timelines::timelines`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StepId {
    pub(super) timeline: usize,
    pub(super) step: usize,
}

/// A state that a user's data has had. A state is greater than all from which it has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    /// As it was where the timeline begins.
    Initial,
    /// As this step has made it: a write, or a restore to before the timeline.
    MadeBy(usize),
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) position: Position,
    pub(super) switched: Vec<PartId>,
    action: Action,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Write { previous: State },
    Restore { to: State },
    RestoreUnknown { at_ms: u64 },
}

impl Step {
    pub(super) fn is_restore(&self) -> bool {
        !matches!(self.action, Action::Write { .. })
    }
}

/// One user's shared transactions and restores, in the order of the log.
#[derive(Debug)]
pub(super) struct Timeline {
    pub(super) user: Bytes,
    pub(super) steps: Vec<Step>,
}

/// The transactions that only one of two states contains.
#[derive(Default)]
struct Difference {
    parts: Vec<PartId>,
    /// Set if there are further ones, from this time on.
    unknown_since_ms: Option<u64>,
}

impl Difference {
    fn add_unknown(&mut self, since_ms: u64) {
        let earlier_ms = self.unknown_since_ms.unwrap_or(u64::MAX);
        self.unknown_since_ms = Some(earlier_ms.min(since_ms));
    }
}

impl Timeline {
    /// Returns the number of steps before the first one that is after a moment.
    pub(super) fn step_count_at(&self, moment: Moment) -> usize {
        let is_included = |step: &&Step| step.position.is_included_in(moment);
        self.steps.iter().take_while(is_included).count()
    }

    fn state_after(&self, step_count: usize) -> State {
        let Some(last) = step_count.checked_sub(1) else {
            return State::Initial;
        };
        match self.steps[last].action {
            Action::Restore { to } => to,
            Action::Write { .. } | Action::RestoreUnknown { .. } => State::MadeBy(last),
        }
    }

    fn present_state(&self) -> State {
        self.state_after(self.steps.len())
    }

    /// Goes back from two states, always from the later one, until both ways meet.
    fn difference(&self, mut one: State, mut other: State) -> Difference {
        let mut difference = Difference::default();
        while one != other {
            let later = if one > other { &mut one } else { &mut other };
            let State::MadeBy(number) = *later else {
                unreachable!("the initial state is the least");
            };

            let step = &self.steps[number];
            *later = match step.action {
                Action::Write { previous } => {
                    difference.parts.extend(&step.switched);
                    previous
                }
                Action::RestoreUnknown { at_ms } => {
                    difference.add_unknown(at_ms);
                    State::Initial
                }
                Action::Restore { .. } => unreachable!("it only returns to a state"),
            };
        }
        difference
    }
}

/// The moment to which a restore has returned a user.
#[derive(Clone, Copy, Debug)]
pub(super) enum RestoredTo {
    /// The timelines have all steps after it.
    Known(Moment),
    /// It is before their beginning, at this time.
    Unknown { at_ms: u64 },
}

/// The timelines of all users who have a step.
#[derive(Debug, Default)]
pub(super) struct Timelines {
    pub(super) timelines: Vec<Timeline>,
    pub(super) transactions: Vec<Transaction>,
    /// The steps of each restore with partners, by its id, and the id of each such step.
    pub(super) joint_restores: BTreeMap<u64, Vec<StepId>>,
    pub(super) joint_restore_ids: BTreeMap<StepId, u64>,
    /// The places in the lists of timelines and transactions.
    by_user: BTreeMap<Bytes, usize>,
    by_id: BTreeMap<u64, usize>,
    bytes: usize,
}

impl Timelines {
    /// Returns the place of a user's timeline; `None` if the user has no steps.
    pub(super) fn timeline_of(&self, user: &[u8]) -> Option<usize> {
        self.by_user.get(user).copied()
    }

    /// Adds the next command of some users, which is all or a part of the transaction with this id.
    /// The id is 0 if it has stayed within one shard.
    pub(super) fn add_write(
        &mut self,
        id: u64,
        users: impl IntoIterator<Item = Bytes>,
        position: Position,
        handlers: Option<HandlerRuns>,
    ) -> Result<(), Failure> {
        // A transaction's memory is counted with its parts, so none is kept that might get no part.
        let mut users = users.into_iter().peekable();
        if users.peek().is_none() && handlers.is_none() {
            return Ok(());
        }

        let transaction = self.transaction_with(id);
        if let Some(handlers) = handlers {
            self.hold(handlers.memory_bytes())?;
            self.transactions[transaction].handlers = Some(Box::new(handlers));
        }

        for user in users {
            let timeline = self.timeline_with(user)?;
            let part = self.add_part(transaction, timeline)?;
            let previous = self.timelines[timeline].present_state();
            self.add_step(timeline, position, Action::Write { previous }, vec![part])?;
        }
        Ok(())
    }

    /// Adds a user's next command, which is a part of the restore with this id.
    pub(super) fn add_restore(
        &mut self,
        id: u64,
        user: Bytes,
        position: Position,
        restored_to: RestoredTo,
    ) -> Result<(), Failure> {
        let timeline = self.timeline_with(user)?;
        let steps = &self.timelines[timeline];
        let present = steps.present_state();
        let (action, mut difference) = match restored_to {
            RestoredTo::Known(moment) => {
                let to = steps.state_after(steps.step_count_at(moment));
                (Action::Restore { to }, steps.difference(present, to))
            }
            RestoredTo::Unknown { at_ms } => {
                let mut difference = steps.difference(present, State::Initial);
                difference.add_unknown(at_ms);
                (Action::RestoreUnknown { at_ms }, difference)
            }
        };

        if let Some(since_ms) = difference.unknown_since_ms {
            let transaction = self.transaction_with(id);
            let unknown_since_ms = &mut self.transactions[transaction].unknown_since_ms;
            *unknown_since_ms = Some(unknown_since_ms.unwrap_or(u64::MAX).min(since_ms));
            let part = self.add_part(transaction, timeline)?;
            difference.parts.push(part);
        }
        if has_partners(id) {
            let step = self.timelines[timeline].steps.len();
            let step_id = StepId { timeline, step };
            self.joint_restores.entry(id).or_default().push(step_id);
            self.joint_restore_ids.insert(step_id, id);
        }
        self.hold(PART_BYTES)?;
        self.add_step(timeline, position, action, difference.parts)
    }

    /// Returns the place of a user's timeline, and adds one if necessary.
    fn timeline_with(&mut self, user: Bytes) -> Result<usize, Failure> {
        if let Some(timeline) = self.timeline_of(&user) {
            return Ok(timeline);
        }

        self.hold(TIMELINE_BYTES + user.len())?;
        let timeline = self.timelines.len();
        self.by_user.insert(user.clone(), timeline);
        self.timelines.push(Timeline {
            user,
            steps: Vec::new(),
        });
        Ok(timeline)
    }

    /// Returns the place of the transaction with an id, and adds one if necessary.
    fn transaction_with(&mut self, id: u64) -> usize {
        if let Some(transaction) = self.by_id.get(&id) {
            return *transaction;
        }

        let transaction = self.transactions.len();
        if id != 0 {
            self.by_id.insert(id, transaction);
        }
        self.transactions.push(Transaction {
            id,
            ..Transaction::default()
        });
        transaction
    }

    fn add_part(&mut self, transaction: usize, timeline: usize) -> Result<PartId, Failure> {
        self.hold(PART_BYTES)?;
        let parts = &mut self.transactions[transaction].parts;
        parts.push(Part {
            timeline,
            switches: Vec::new(),
        });
        Ok(PartId {
            transaction,
            part: parts.len() - 1,
        })
    }

    fn add_step(
        &mut self,
        timeline: usize,
        position: Position,
        action: Action,
        switched: Vec<PartId>,
    ) -> Result<(), Failure> {
        self.hold(switched.len() * SWITCH_BYTES)?;
        let steps = &mut self.timelines[timeline].steps;
        debug_assert!(
            steps.last().is_none_or(|last| {
                let before = last.position.address;
                (before.index, before.number) < (position.address.index, position.address.number)
            }),
            "a user's steps come in the order of the log"
        );

        for id in &switched {
            let part = &mut self.transactions[id.transaction].parts[id.part];
            part.switches.push(steps.len());
        }
        steps.push(Step {
            position,
            switched,
            action,
        });
        Ok(())
    }

    /// Counts more memory as held, and fails if that exceeds the limit.
    fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes;
        Failure::check_size(
            Reason::ResultTooLarge,
            "the list of the transactions since the requested time",
            self.bytes,
            BYTES_MAX,
        )
    }
}
