//! The commands that wait for the executor. They are evaluated in order, except that other users' commands pass a slow one
//! ([decision 65](../../../../docs/decisions/0065-slow-commands-yield.md)).
//!
//! ```text
//! ready ─► evaluate ─► yields ─► slow: prepared on another thread ─┐
//!   ▲ └─► held, if it must stay behind a slow or held command ─────┤
//!   └──────────────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cirrus_proto::internal::v1::{Caller, Command};
use tokio::time::Instant;

use crate::shard::evaluator::{Preparation, Prepared};
use crate::shard::mailbox::Envelope;
use crate::shard::transactions::parking::Parking;

/// Maximum number of a shard's preparations that run at once. Each user has at most one.
const PREPARATIONS_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct Queue {
    ready: VecDeque<Envelope>,
    slow: Vec<Slow>,
    held: Vec<Envelope>,
    /// The users of the slow and held commands, and the callers of the ordered ones among them.
    users: BTreeSet<Vec<u8>>,
    callers: Vec<Option<Caller>>,
    last_id: u64,
    /// Number of running preparations, including those whose commands have been rejected.
    preparing: usize,
    /// The commands that wait for locks.
    pub(crate) parking: Parking,
}

/// A command that lets others pass.
struct Slow {
    id: u64,
    command: Arc<Command>,
    /// `None` if the command has ended already, and only its user's next commands wait.
    envelope: Option<Envelope>,
    /// `None` once the executor has taken it.
    task: Option<Task>,
}

/// What the executor must do so that a slow command's user goes on.
pub(crate) enum Task {
    /// Run this, and then call [`Queue::prepared`].
    Prepare(Preparation),
    /// Queue the commands that have arrived, and then call [`Queue::resume`].
    Resume,
}

/// Returns the user of a command's first key or database; empty if it has neither.
fn user_of(command: &Command) -> &[u8] {
    cirrus_engine::describe(command).scope().user()
}

impl Queue {
    pub(crate) fn push(&mut self, envelope: Envelope) {
        self.ready.push_back(envelope);
    }

    /// Returns a command that was just taken to the front.
    pub(crate) fn put_back(&mut self, envelope: Envelope) {
        self.ready.push_front(envelope);
    }

    pub(crate) fn put_all_back(&mut self, envelopes: Vec<Envelope>) {
        envelopes.into_iter().rev().for_each(|envelope| self.put_back(envelope));
    }

    /// Returns the commands that have waited for a transaction's locks to the front.
    pub(crate) fn wake_released(&mut self, transaction_id: u64) {
        let woken = self.parking.take_released(transaction_id);
        self.put_all_back(woken);
    }

    /// Returns the parked commands that are due to the front.
    #[inline]
    pub(crate) fn wake_due(&mut self) {
        if let Some(now) = self.parking.due_at().and_then(|at| Some(Instant::now()).filter(|now| at <= *now)) {
            let woken = self.parking.take_due(now);
            self.put_all_back(woken);
        }
    }

    /// Returns the commands behind a barrier to the front.
    pub(crate) fn unblock(&mut self, barrier: u64) {
        let behind = self.parking.unblock(barrier);
        self.put_all_back(behind);
    }

    pub(crate) fn front(&self) -> Option<&Envelope> {
        self.ready.front()
    }

    /// Returns the next commands, some of which may turn out to be held.
    pub(crate) fn ready(&self) -> impl ExactSizeIterator<Item = &Envelope> {
        self.ready.iter()
    }

    /// Takes the next command that need not stay behind a slow one.
    pub(crate) fn pop(&mut self) -> Option<Envelope> {
        loop {
            let Some(envelope) = self.parking.pass(self.ready.pop_front()?) else { continue };
            if self.slow.is_empty() || !self.must_hold(&envelope) {
                return Some(envelope);
            }
            self.block(&envelope.command, envelope.is_ordered);
            self.held.push(envelope);
        }
    }

    fn must_hold(&self, envelope: &Envelope) -> bool {
        self.users.contains(user_of(&envelope.command))
            || envelope.is_ordered && self.callers.contains(&envelope.command.caller)
    }

    fn block(&mut self, command: &Command, is_ordered: bool) {
        let user = user_of(command);
        if !user.is_empty() && !self.users.contains(user) {
            self.users.insert(user.to_vec());
        }
        if is_ordered && !self.callers.contains(&command.caller) {
            self.callers.push(command.caller.clone());
        }
    }

    /// Sets aside a command that has yielded.
    pub(crate) fn set_aside(&mut self, envelope: Envelope, preparation: Preparation) {
        self.block(&envelope.command, envelope.is_ordered);
        self.add_slow(envelope.command.clone(), Some(envelope), Task::Prepare(preparation));
    }

    /// Lets the commands that arrived during a slow one go before its user's next ones.
    pub(crate) fn let_others_pass(&mut self, command: Arc<Command>) {
        self.block(&command, false);
        self.add_slow(command, None, Task::Resume);
    }

    fn add_slow(&mut self, command: Arc<Command>, envelope: Option<Envelope>, task: Task) {
        self.last_id += 1;
        self.slow.push(Slow { id: self.last_id, command, envelope, task: Some(task) });
    }

    /// Returns the next task that may begin, and its id.
    pub(crate) fn next_task(&mut self) -> Option<(u64, Task)> {
        let has_room = self.preparing < PREPARATIONS_MAX;
        self.slow.iter_mut().find_map(|slow| {
            let is_abandoned =
                |envelope: &Envelope| envelope.claimed.load(Ordering::Acquire) || envelope.reply_to.is_closed();
            if slow.task.is_some() && slow.envelope.as_ref().is_some_and(is_abandoned) {
                slow.task = Some(Task::Resume);
            }
            let task = slow.task.take_if(|task| has_room || matches!(task, Task::Resume))?;
            self.preparing += usize::from(matches!(task, Task::Prepare(_)));
            Some((slow.id, task))
        })
    }

    /// Ends a preparation.
    pub(crate) fn prepared(&mut self, id: u64, prepared: Option<Prepared>) {
        self.preparing -= 1;
        if let Some(envelope) = self.slow.iter_mut().find(|slow| slow.id == id).and_then(|slow| slow.envelope.as_mut())
        {
            envelope.prepared = Some(prepared.unwrap_or_else(|| Box::new(())));
        }
        self.resume(id);
    }

    /// Queues a slow command and the held ones again, behind all commands that may pass them.
    pub(crate) fn resume(&mut self, id: u64) {
        let Some(index) = self.slow.iter().position(|slow| slow.id == id) else { return };
        let mut ready: VecDeque<Envelope> = std::iter::from_fn(|| self.pop()).collect();
        ready.extend(self.slow.remove(index).envelope);
        ready.append(&mut std::mem::take(&mut self.held).into());
        self.ready = ready;
        (self.users, self.callers) = Default::default();
        let slow = std::mem::take(&mut self.slow);
        for Slow { command, envelope, .. } in &slow {
            self.block(command, envelope.as_ref().is_some_and(|envelope| envelope.is_ordered));
        }
        self.slow = slow;
    }

    /// Takes all commands.
    pub(crate) fn take_all(&mut self) -> Vec<Envelope> {
        (self.users, self.callers) = Default::default();
        let slow = self.slow.drain(..).filter_map(|slow| slow.envelope);
        slow.chain(self.parking.take_all()).chain(self.held.drain(..)).chain(self.ready.drain(..)).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::internal::v1::command::Kind;
    use cirrus_proto::v1::PutRequest;

    use super::*;

    /// Queues puts. A key that ends with `!` comes from the pipeline.
    fn queue(keys: &[&'static str]) -> (Queue, Vec<impl Sized>) {
        let (mut queue, mut clients) = (Queue::default(), Vec::new());
        for key in keys {
            let command = Arc::new(Command::own(Kind::Put(PutRequest { key: (*key).into(), ..Default::default() })));
            let (envelope, client) = Envelope::new(1, command, Instant::now(), key.ends_with('!'));
            clients.push(client);
            queue.push(envelope);
        }
        (queue, clients)
    }

    fn popped(queue: &mut Queue) -> Vec<String> {
        let key = |envelope: Envelope| match &envelope.command.kind {
            Some(Kind::Put(put)) => put.key.escape_ascii().to_string(),
            _ => unreachable!(),
        };
        std::iter::from_fn(|| queue.pop()).map(key).collect()
    }

    #[test]
    fn others_pass_a_slow_command_but_its_user_and_pipelines_keep_their_order() {
        let (mut queue, _clients) = queue(&["{ada}1", "{bob}1!", "{ada}2!", "{eve}1!", "{eve}2", "{bob}2"]);
        let slow = queue.pop().unwrap();
        queue.set_aside(slow, Box::new(|_| Box::new(())));
        assert_eq!(popped(&mut queue), ["{bob}1!", "{bob}2"]);
        let (id, _) = queue.next_task().unwrap();
        assert!(queue.next_task().is_none());
        queue.prepared(id, None);
        assert_eq!(popped(&mut queue), ["{ada}1", "{ada}2!", "{eve}1!", "{eve}2"]);
    }

    #[test]
    fn after_a_slow_command_its_user_goes_last() {
        let (mut queue, _clients) = queue(&["{ada}1", "{ada}2", "{bob}1"]);
        let slow = queue.pop().unwrap();
        queue.let_others_pass(slow.command);
        let (id, _) = queue.next_task().unwrap();
        queue.resume(id);
        assert_eq!(popped(&mut queue), ["{bob}1", "{ada}2"]);
    }
}
