//! Takes the commands that need other shards from this node's executors, and tries each until it
//! has an answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::describe;
use cirrus_kv::transactions::Contested;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{CommandResult, Handover, Replication, Shard};
use cirrus_routing::{ClusterView, Router};
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::attempt::{Attempt, Ending};
use crate::completion::{Completion, Unfinished};
use crate::home_queue::HomeQueue;
use crate::progress::{Progress, describe_metrics};

/// How long a transaction pauses after a shard has failed to answer.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A transaction that begins again waits this long at most for its releases. Later ones do no harm.
const RELEASE_WAIT: Duration = Duration::from_millis(200);

/// Coordinates the transactions whose home shards this node leads.
pub struct Coordinator {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    completion: Completion,
    queue: HomeQueue,
}

impl Coordinator {
    /// Starts it. It should run for as long as any shard does. Each command keeps its place in its
    /// shard's scheduler, which bounds their number.
    pub fn start(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        tasks: &Tasks,
    ) {
        describe_metrics();
        let coordinator = Arc::new(Coordinator {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            completion: Completion::new(router),
            queue: HomeQueue::default(),
        });
        if let Some(handovers) = replication.take_handovers() {
            tasks.spawn("coordinating transactions", coordinator.serve(handovers));
        }
    }

    async fn serve(self: Arc<Self>, mut handovers: mpsc::UnboundedReceiver<Handover>) {
        let mut running = JoinSet::new();
        while let Some(handover) = handovers.recv().await {
            while let Some(ended) = running.try_join_next() {
                ended.unwrap_or_else(
                    |error| tracing::error!(%error, "coordinating a transaction failed"),
                );
            }
            running.spawn(self.clone().coordinate(handover));
        }
    }

    async fn coordinate(self: Arc<Self>, handover: Handover) {
        let Some(home) = self.replication.shard(handover.shard_id) else {
            let failure = self.router.elsewhere(handover.shard_id);
            return handover.answer(Err(failure));
        };
        let mut progress = Progress::begin(handover.command());
        let mut unfinished = Vec::new();
        let mut result = self
            .decide(&home, &handover, &mut progress, &mut unfinished)
            .await;
        progress.end(&mut result);
        handover.answer(result);
        join_all(
            unfinished
                .iter()
                .map(|unfinished| self.completion.finish(&home, unfinished)),
        )
        .await;
    }

    /// Returns the client's answer. Leaves the attempts that may still hold locks in `unfinished`.
    async fn decide(
        &self,
        home: &Shard,
        handover: &Handover,
        progress: &mut Progress,
        unfinished: &mut Vec<Unfinished>,
    ) -> CommandResult {
        let deadline = handover.deadline();
        let user = describe(handover.command()).scope().user();
        let mut ticket = (!user.is_empty()).then(|| self.queue.join(user));
        if let Some(ticket) = ticket.as_mut().filter(|ticket| !ticket.has_turn()) {
            home.contention_meter().note_wait(user);
            let waited = tokio::time::timeout_at(deadline, ticket.wait()).await;
            waited.map_err(|_| late("it waited for other transactions of its user"))?;
            progress.step("wait", || {
                "for earlier transactions of the same user".to_owned()
            });
        }
        let attempts = self.try_until_deadline(home, handover, progress, unfinished);
        match ticket {
            Some(ticket) => ticket.hold_during(attempts).await,
            None => attempts.await,
        }
    }

    async fn try_until_deadline(
        &self,
        home: &Shard,
        handover: &Handover,
        progress: &mut Progress,
        unfinished: &mut Vec<Unfinished>,
    ) -> CommandResult {
        let mut first_locks = handover.needs.by_shard(&*self.router.shard_map()?);
        let mut contested = Contested::default();
        loop {
            let mut attempt = Attempt::open(
                &self.router,
                home,
                handover,
                &contested,
                self.cluster.limits(),
            )?;
            let ending = attempt.run(first_locks.clone(), progress).await;
            let mut closed = attempt.close();
            let (pause, doing) = match ending {
                Ending::Answered(result) => {
                    unfinished.push(closed);
                    return *result;
                }
                Ending::Conflict(lost) => {
                    progress.restart("conflict", None);
                    // The next attempt first waits where this one has lost, while it holds nothing
                    // that others need.
                    first_locks = BTreeMap::new();
                    if let Some((shard_id, lock)) = lost.map(|lost| *lost) {
                        first_locks.insert(shard_id, contested.retry(lock));
                    }
                    (Duration::ZERO, "it waited for locks".to_owned())
                }
                Ending::Unavailable(failure) => {
                    progress.restart("unavailable", Some(&failure));
                    (
                        RETRY_PAUSE,
                        format!("it waited for another shard: {}", failure.message),
                    )
                }
            };
            if !self
                .completion
                .try_release(&mut closed, Instant::now() + RELEASE_WAIT)
                .await
            {
                unfinished.push(closed);
            }
            if Instant::now() + pause >= handover.deadline() {
                return Err(late(&doing));
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

fn late(doing: &str) -> Failure {
    Failure::new(
        Reason::DeadlineExceeded,
        format!("the request had no effect, since its deadline passed while {doing}"),
    )
}
