//! Gives a stream of requests a place in the queue in which its caller's single requests wait.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::Caller;
use futures::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;

use super::{Claim, Shares, Waiting, tenants, waiting_before};

/// How long the queue waits for a stream to use its turn.
const TURN_MAX: Duration = Duration::from_millis(10);

/// The right to start a request. The next one in the queue goes on once this is dropped.
#[derive(Default)]
pub struct Turn {
    _in_use: Option<oneshot::Receiver<()>>,
}

/// The first place in a queue.
struct Head<'s> {
    _waiting: Waiting<'s>,
    _first: OwnedMutexGuard<()>,
}

impl Shares {
    /// Returns how many requests and streams wait before a caller's next request.
    pub fn waiting(&self, caller: &Caller) -> usize {
        let claim = Claim::of_caller(caller, b"");
        tenants(self.ids(claim))
            .map(|tenant| waiting_before(&self.ledgers.lock(), claim, tenant))
            .sum()
    }

    /// Takes a place in the queue, until the future is dropped.
    ///
    /// A task keeps the place, since a stream is not polled while its client does not read, and
    /// would then hold up all behind it.
    pub fn queue_for_turn(self: &Arc<Self>, caller: &Caller) -> BoxFuture<'static, Turn> {
        let (grant, granted) = oneshot::channel();
        tokio::spawn(self.clone().grant_turn(caller.clone(), grant));
        // The task only ends without a grant if the runtime stops.
        Box::pin(async { granted.await.unwrap_or_default() })
    }

    async fn grant_turn(self: Arc<Self>, caller: Caller, mut grant: oneshot::Sender<Turn>) {
        let _head = tokio::select! {
            biased;
            () = grant.closed() => return,
            head = self.reach_head(Claim::of_caller(&caller, b"")) => head,
        };

        let (mut used, in_use) = oneshot::channel();
        if grant
            .send(Turn {
                _in_use: Some(in_use),
            })
            .is_ok()
        {
            // A stream that comes later still starts its one request.
            let _ = tokio::time::timeout(TURN_MAX, used.closed()).await;
        }
    }

    /// Waits until nothing holds a request back. Returns `None` for an anonymous caller, who has no
    /// queue.
    async fn reach_head(&self, claim: Claim<'_>) -> Option<Head<'_>> {
        let ids = self.ids(claim);
        let (mut kind, id) = tenants(ids).next_back()?;
        let mut head = self.pass_queue(claim, kind, id).await;
        loop {
            let obstacle = self.obstacle(&self.ledgers.lock(), claim, ids, Instant::now());
            match obstacle {
                None => return Some(head),
                Some((of, _, pause)) if of == kind => tokio::time::sleep(pause).await,
                // Like a single request, it waits in the queue of the tenant that holds it back.
                Some((of, id, _)) => {
                    drop(head);
                    kind = of;
                    head = self.pass_queue(claim, kind, id).await;
                }
            }
        }
    }

    async fn pass_queue(&self, claim: Claim<'_>, kind: usize, id: u64) -> Head<'_> {
        let queue = {
            let mut ledgers = self.ledgers.lock();
            let tenant = ledgers[kind].tenant(id, claim.user, Instant::now());
            tenant.waiting += 1;
            tenant.queue.get_or_insert_default().clone()
        };
        let _waiting = Waiting(self, kind, id);
        Head {
            _waiting,
            _first: queue.lock_owned().await,
        }
    }
}
