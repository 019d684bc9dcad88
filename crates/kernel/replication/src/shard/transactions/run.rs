//! Runs a command again, with what its transaction has locked in other shards.

use std::sync::Arc;

use cirrus_diagnosis::KillableWork;
use cirrus_kv::transactions::{Inheritance, Needs, RemoteData, commits};
use cirrus_kv::{MemoryView, ShardHead, Transaction};
use cirrus_proto::cipher::Sealer;
use cirrus_proto::internal::v1::{CommandRecord, Effect, StoredCommit};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Handover;
use super::open::{Heir, OpenTransactions};
use crate::shard::Shard;
use crate::shard::mailbox::{CommandResult, Envelope};
use crate::shard::term::Leadership;

/// A transaction that may commit in one term of its home shard, until this is dropped. Its locks
/// are not dropped in the meantime.
pub struct OpenTransaction {
    id: u64,
    term: u64,
    open: OpenTransactions,
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        self.open.lock().remove(&self.id);
    }
}

/// How a run has ended.
#[derive(Debug)]
pub enum RunOutcome {
    /// The command has its answer. The commit record, if there is one, is only certain to be stored
    /// if the answer is no error.
    Ended(Box<CommandResult>, Option<Box<StoredCommit>>),
    /// The run was discarded, since it needs more.
    Incomplete(Needs),
    /// The run was discarded, and the transaction must release its locks and begin again.
    Conflict,
    /// The same, but without shared locks: it cannot commit on top of what it has inherited, or
    /// misses data, which the next predecessor may change again.
    NeedsOwnLocks,
    /// Like a conflict, since the term has ended, or this node and another shard disagree on
    /// whether a user was erased. That may last a while.
    Closed,
}

/// What the executor gets with the command, and what it tells the coordinator besides the reply.
pub(crate) struct Run {
    transaction_id: u64,
    term: u64,
    home_slot: u32,
    open: OpenTransactions,
    /// The answers to its Locks, without what it has inherited.
    pub(crate) remote: Arc<RemoteData>,
    /// If it holds locks, it waits for others only until then.
    pub(crate) parks_until: Option<Instant>,
    pub(crate) activity: Option<Arc<KillableWork>>,
    discarded: Mutex<Option<RunOutcome>>,
    commit: Mutex<Option<Box<StoredCommit>>>,
}

impl Run {
    /// Tells the coordinator why the run has had no effect.
    pub(crate) fn discard(&self, outcome: RunOutcome) {
        *self.discarded.lock() = Some(outcome);
    }

    /// Whether this run may still commit. Its transaction must still be open in the term in which
    /// it began, which guarantees that its locks are held. And this node must agree with the other
    /// shards on how often each locked user was erased, so that no erased user's values are used.
    pub(crate) fn may_commit(&self, leading: &Leadership, is_prepared: bool) -> bool {
        // A preparation has not seen inherited writes, and a fixed time may be earlier than they.
        let may_inherit = !is_prepared && self.remote.fixed_time_ms.is_none();
        let is_usable = match self.open.lock().get(&self.transaction_id) {
            Some(Some(heir)) => {
                may_inherit && heir.epoch == leading.epoch && heir.inheritance.has_only_keys()
            }
            Some(None) => true,
            None => false,
        };
        if self.term != leading.term || !is_usable {
            return false;
        }

        let sealer = leading.sealer.as_deref();
        self.remote
            .users()
            .all(|user| current_generation(sealer, &user.name) == user.generation)
    }

    /// Returns what the run must see of other shards.
    pub(crate) fn current_data(&self) -> Arc<RemoteData> {
        match self.open.lock().get(&self.transaction_id) {
            Some(Some(heir)) => Arc::new(self.remote.with_inheritance(&heir.inheritance)),
            _ => self.remote.clone(),
        }
    }

    /// Passes the unsealed writes of a run that has joined its batch on to the open transactions
    /// that share its locks.
    pub(crate) fn pass_on(&self, remote_writes: &[Effect], leading: &Leadership) {
        let commit = self.commit.lock();
        let Some(commit) = commit.as_deref() else {
            return;
        };

        for lock in self.remote.shared_locks() {
            let writes = lock.writes_among(remote_writes);
            if writes.is_empty() {
                continue;
            }

            let mut open = self.open.lock();
            for sharer in lock.sharers.iter().filter(|id| **id != self.transaction_id) {
                let Some(heir) = open.get_mut(sharer) else {
                    continue;
                };
                let heir = heir.get_or_insert_with(|| Heir {
                    inheritance: Inheritance::default(),
                    epoch: leading.epoch,
                });
                heir.inheritance.add(commit, &writes);
            }
        }
    }

    /// Returns the effects that store the commit record, and adds the transaction to the command's
    /// record.
    pub(crate) fn commit(
        &self,
        home_writes: &[Effect],
        remote_writes: Vec<Effect>,
        record: &mut CommandRecord,
        head: &mut ShardHead,
    ) -> Vec<Effect> {
        record.transaction_id = self.transaction_id;
        let receipts = self.remote.receipts();
        let origin = commits::origin_of(record, home_writes, &remote_writes, receipts);
        let mut commit = StoredCommit {
            transaction_id: self.transaction_id,
            home_slot: self.home_slot,
            committed_at_ms: head.clock_ms,
            receipts: receipts.to_vec(),
            writes: remote_writes,
            origin: Some(origin),
            ..StoredCommit::default()
        };
        if let Some(Some(heir)) = self.open.lock().get(&self.transaction_id) {
            heir.inheritance.order(&mut commit);
        }

        // Storing a record reads nothing, so an empty view will do.
        let empty = MemoryView::new();
        let mut transaction = Transaction::new(&empty, *head, &Limits::DEFAULT);
        commits::store(&commit, &mut transaction);
        *self.commit.lock() = Some(Box::new(commit));

        let (effects, new_head) = transaction.finish();
        *head = new_head;
        effects
    }
}

/// Returns how often a user was erased, as far as this node knows.
fn current_generation(sealer: Option<&dyn Sealer>, user: &[u8]) -> u32 {
    let holder = sealer.and_then(|sealer| sealer.generation_of(user));
    holder.map_or(0, |holder| holder.generation)
}

impl OpenTransaction {
    /// Opens a transaction with a new id.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER.
    pub fn new(home: &Shard, id: u64) -> Result<OpenTransaction, Failure> {
        let leading_term = {
            let leader = home.leader.borrow();
            leader.is_here.then_some(leader.term)
        };
        let Some(term) = leading_term else {
            return Err(home.elsewhere());
        };

        home.open.lock().insert(id, None);
        Ok(OpenTransaction {
            id,
            term,
            open: home.open.clone(),
        })
    }

    /// Returns its id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Evaluates the command on the shard in which the transaction was opened. If the transaction
    /// holds locks, and the command meets a younger one's, it waits until `parks_until` at most.
    pub async fn run(
        &self,
        home: &Shard,
        handover: &Handover,
        remote: Arc<RemoteData>,
        parks_until: Instant,
    ) -> RunOutcome {
        let client = &handover.envelope;

        // From here on, a client that gives up cannot be told that nothing has happened.
        let has_claimed = client.ticket.claim();
        if !has_claimed || handover.is_abandoned() {
            let failure = Failure::new(
                Reason::DeadlineExceeded,
                "the client cancelled the request or timed out; retry with a longer timeout",
            );
            return RunOutcome::Ended(Box::new(Err(failure)), None);
        }

        let holds_locks = !remote.receipts().is_empty();
        let run = Arc::new(Run {
            transaction_id: self.id,
            term: self.term,
            home_slot: handover.home_slot,
            open: self.open.clone(),
            parks_until: holds_locks.then_some(parks_until),
            remote,
            activity: handover.activity.clone(),
            discarded: Mutex::default(),
            commit: Mutex::default(),
        });

        let (mut envelope, submitted) =
            Envelope::new(home.id, client.command.clone(), client.deadline);
        envelope.run = Some(run.clone());
        envelope.runs = client.runs;
        // The log's filter may enable the request's span, but not the coordinator's.
        if envelope.span.is_disabled() {
            envelope.span = client.span.clone();
        }
        envelope.on_behalf_of = client.on_behalf_of.clone();
        envelope.place = Some(handover.guard.place);

        let result = match home.mailbox.submit_beyond_bound(envelope) {
            Ok(()) => submitted.outcome().await,
            Err(_) => Err(home.elsewhere()),
        };

        // A discarded run has had no effect, so the client may give up again.
        if let Some(discarded) = run.discarded.lock().take() {
            client.ticket.unclaim();
            let has_inherited = matches!(self.open.lock().get(&self.id), Some(Some(_)));
            return match discarded {
                RunOutcome::Incomplete(_) | RunOutcome::Closed if has_inherited => {
                    RunOutcome::NeedsOwnLocks
                }
                _ => discarded,
            };
        }
        let commit = run.commit.lock().take();
        RunOutcome::Ended(Box::new(result), commit)
    }
}
