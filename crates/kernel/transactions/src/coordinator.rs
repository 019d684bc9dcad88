//! Takes the commands that need other shards from this node's executors, and tries each until it
//! has an answer.

use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::Monitor;
use cirrus_kv::describe;
use cirrus_kv::transactions::{Contested, Settling};
use cirrus_platform::retry::{Retries, RetryPolicy};
use cirrus_platform::tasks::Tasks;
use cirrus_proto::routing::routing_key;
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_replication::{CommandResult, Handover, Shard};
use cirrus_routing::RequestPath;
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::attempt::{Attempt, Ending, Sharing, is_shareable};
use crate::completion::{Completion, Unfinished, Urgency};
use crate::concurrency::ConcurrencyLimit;
use crate::home_queue::{HomeQueue, Ticket};
use crate::progress::{Progress, RestartCause, call_of, describe_metrics};
use crate::spans;

/// How long a transaction pauses after a shard has failed to answer.
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));
/// A transaction that begins again waits this long at most for its unlocks. Later ones do no harm.
const UNLOCK_WAIT: Duration = Duration::from_millis(200);

/// Coordinates the transactions whose home shards this node leads.
pub struct Coordinator {
    path: RequestPath,
    monitor: Arc<Monitor>,
    completion: Completion,
    queue: HomeQueue,
    concurrency: ConcurrencyLimit,
}

impl Coordinator {
    /// Starts the coordinator as one of `tasks`. It should run for as long as any shard does. Each
    /// command keeps its place in its shard's scheduler, which bounds their number.
    pub fn start(path: &RequestPath, monitor: &Arc<Monitor>, tasks: &Tasks) {
        describe_metrics();

        let coordinator = Arc::new(Coordinator {
            path: path.clone(),
            monitor: monitor.clone(),
            completion: Completion::new(&path.router),
            queue: HomeQueue::default(),
            concurrency: ConcurrencyLimit::new(),
        });
        if let Some(handovers) = path.replication.take_handovers() {
            tasks.spawn("coordinating transactions", coordinator.serve(handovers));
        }
    }

    /// Coordinates each command that is handed over in a task of its own.
    async fn serve(self: Arc<Self>, mut handovers: mpsc::UnboundedReceiver<Handover>) {
        let mut running = JoinSet::new();
        while let Some(handover) = handovers.recv().await {
            // The set holds on to tasks that have ended until they are joined.
            while let Some(ended) = running.try_join_next() {
                if let Err(error) = ended {
                    tracing::error!(
                        %error,
                        "coordinating a transaction panicked; this is a bug in Cirrus, please \
                         report it"
                    );
                }
            }
            let span = spans::transaction(&handover);
            running.spawn(self.clone().coordinate(handover).instrument(span));
        }
    }

    /// Runs a transaction, answers its client, and then releases its locks.
    async fn coordinate(self: Arc<Self>, mut handover: Handover) {
        let Some(home) = self.path.replication.shard(handover.shard_id) else {
            let failure = self.path.router.elsewhere(handover.shard_id);
            return handover.answer(Err(failure));
        };

        let registration = handover.register(&self.monitor);
        let mut progress = Progress::begin(handover.command());
        let mut unfinished = Vec::new();
        let outcome = tokio::select! {
            biased;
            outcome = self.decide(&home, &handover, &mut progress, &mut unfinished) => outcome,
            never = handover.answer_on_kill(&registration) => match never {},
        };
        let mut result = registration.conclude(outcome);
        drop(registration);
        progress.end(&mut result);
        handover.answer(result);

        // The client does not wait for the unlocks.
        let completions = unfinished
            .into_iter()
            .map(|attempt| self.completion.finish(&home, attempt));
        join_all(completions).await;
    }

    /// Waits for the turn of the command's user and for a place among the running transactions, and
    /// then runs the transaction. Returns the client's answer. Leaves the attempts that may still
    /// hold locks in `unfinished`.
    async fn decide(
        &self,
        home: &Shard,
        handover: &Handover,
        progress: &mut Progress,
        unfinished: &mut Vec<Unfinished>,
    ) -> CommandResult {
        let ticket = self.wait_for_user(home, handover, progress).await?;
        let place = self.concurrency.acquire(handover).await?;

        // Boxed, since each future that wraps this large one would hold another copy of it.
        let attempts = Box::pin(self.try_until_deadline(home, handover, progress, unfinished));
        let attempts = place.hold_during(attempts);
        match ticket {
            Some(ticket) => ticket.hold_during(attempts).await,
            None => attempts.await,
        }
    }

    /// Waits until the earlier transactions of the command's user have had their turns. Returns
    /// `None` if the command has no user, or needs no turn.
    async fn wait_for_user(
        &self,
        home: &Shard,
        handover: &Handover,
        progress: &mut Progress,
    ) -> Result<Option<Ticket<'_>>, Failure> {
        let user = describe(handover.command()).scope().user();
        if user.is_empty() || self.needs_no_turn(handover) {
            return Ok(None);
        }

        let mut ticket = self.queue.join(user);
        if !ticket.has_turn() {
            home.contention_meter().note_wait(user);
            let waited = tokio::time::timeout_at(handover.deadline(), ticket.wait())
                .instrument(spans::wait())
                .await;
            if waited.is_err() {
                return Err(deadline_passed(
                    "it waited for other transactions of its user",
                ));
            }
            progress.step("wait", || {
                "for earlier transactions of the same user".to_owned()
            });
        }
        Ok(Some(ticket))
    }

    /// Whether a call only needs keys of one user of another shard, whom it names. Other calls of
    /// its own user cannot change that, and those that need the same user should arrive with it.
    fn needs_no_turn(&self, handover: &Handover) -> bool {
        let Some(needed) = handover.needs.only_owner_of_keys() else {
            return false;
        };
        let mut keys = describe(handover.command()).scope().keys();
        self.sharing_of(handover) == Sharing::Allowed
            && is_shareable(&self.path, needed)
            && keys.any(|key| routing_key(key) == needed)
    }

    fn sharing_of(&self, handover: &Handover) -> Sharing {
        let level = self.path.cluster.feature_level();
        let is_call = call_of(handover.command()).is_some();
        if is_call && level.has_reached(feature_level::SHARED_GRANTS) {
            Sharing::Allowed
        } else {
            Sharing::Forbidden
        }
    }

    /// Makes attempts until one has an answer, the deadline passes, or the client gives up. Leaves
    /// those that may still hold locks in `unfinished`.
    async fn try_until_deadline(
        &self,
        home: &Shard,
        handover: &Handover,
        progress: &mut Progress,
        unfinished: &mut Vec<Unfinished>,
    ) -> CommandResult {
        let mut first_locks = handover.needs.by_shard(&*self.path.router.shard_map()?);
        let mut contested = Contested::default();
        let mut settling = Settling::after_run(&handover.needs);
        let mut sharing = self.sharing_of(handover);
        let mut retries = RETRY.start_until(handover.deadline());
        loop {
            let mut attempt =
                Attempt::open(&self.path, home, handover, &contested, settling, sharing)?;
            let ending = attempt.run(first_locks.clone(), progress).await;
            let mut closed = attempt.close();

            let cause = match ending {
                Ending::Answered(result) => {
                    unfinished.push(closed);
                    return *result;
                }
                Ending::Conflict(lost) => {
                    // The next attempt first waits where this one has lost, while it holds nothing
                    // that others need.
                    first_locks.clear();
                    if let Some(lost) = lost {
                        let lock = contested.retry(lost.lock);
                        first_locks.insert(lost.shard_id, lock);
                    }
                    RestartCause::Conflict
                }
                Ending::NeedsOwnLocks => {
                    sharing = Sharing::Forbidden;
                    RestartCause::Conflict
                }
                Ending::Unavailable(failure) => RestartCause::Unavailable(failure),
            };
            progress.restart(&cause);
            settling = Settling::default();

            let unlock_deadline = Instant::now() + UNLOCK_WAIT;
            let is_unlocked = self
                .completion
                .try_unlock(&mut closed, Urgency::Awaited, unlock_deadline)
                .await;
            if !is_unlocked {
                unfinished.push(closed);
            }

            pause_before_restart(&cause, &mut retries).await?;
            if handover.is_abandoned() {
                return Err(Failure::new(
                    Reason::DeadlineExceeded,
                    "the client has cancelled the request before its transaction committed",
                ));
            }
        }
    }
}

/// Waits until the next attempt may begin. Fails at once if the deadline would have passed by then.
async fn pause_before_restart(cause: &RestartCause, retries: &mut Retries) -> Result<(), Failure> {
    match cause {
        RestartCause::Conflict => {
            if !retries.has_time_for(Duration::ZERO) {
                return Err(deadline_passed("it waited for locks"));
            }
        }
        RestartCause::Unavailable(failure) => {
            if !retries.can_retry() {
                let activity = format!("it waited for another shard: {}", failure.message);
                return Err(deadline_passed(&activity));
            }
            retries.pause().await;
        }
    }
    Ok(())
}

fn deadline_passed(activity: &str) -> Failure {
    let text = format!(
        "the request had no effect, since its deadline passed while {activity}; retry with a \
         longer timeout"
    );
    Failure::new(Reason::DeadlineExceeded, text)
}
