//! Gives a stream of requests a place in the queue in which its caller's single requests wait.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::Caller;
use futures::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;

use super::obstacles::waiting_before;
use super::{Claim, Shares, TenantKey, Waiting, tenants};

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
        let ids = self.ids(claim);
        let ledgers = self.ledgers.lock(ids);
        tenants(ids)
            .map(|tenant| waiting_before(&ledgers, claim, tenant))
            .sum()
    }

    /// Queues a stream's next request among the caller's other requests. The future resolves when
    /// it is the stream's turn, and dropping it leaves the queue.
    ///
    /// A task keeps the place, since a stream is not polled while its client does not read, and
    /// would then hold up all behind it.
    pub fn queue_for_turn(self: &Arc<Self>, caller: &Caller) -> BoxFuture<'static, Turn> {
        let (grant, granted) = oneshot::channel();
        tokio::spawn(self.clone().grant_turn(caller.clone(), grant));
        // The task only ends without a grant if the runtime stops.
        Box::pin(async { granted.await.unwrap_or_default() })
    }

    /// Waits for the head of the queue, and sends the turn to `grant`. Then keeps the place until
    /// the stream drops its turn, or for [`TURN_MAX`]. Leaves the queue if nobody waits for the
    /// grant any more.
    async fn grant_turn(self: Arc<Self>, caller: Caller, mut grant: oneshot::Sender<Turn>) {
        let _head = tokio::select! {
            biased;
            () = grant.closed() => return,
            head = self.reach_head(Claim::of_caller(&caller, b"")) => head,
        };

        let (mut used, in_use) = oneshot::channel();
        let turn = Turn {
            _in_use: Some(in_use),
        };
        if grant.send(turn).is_ok() {
            // The timeout is ignored: a stream that misses it still starts its request, but no
            // longer holds up the queue.
            let _ = tokio::time::timeout(TURN_MAX, used.closed()).await;
        }
    }

    /// Waits until nothing holds a request back. Returns `None` for an anonymous caller, who has no
    /// queue.
    async fn reach_head(&self, claim: Claim<'_>) -> Option<Head<'_>> {
        let ids = self.ids(claim);
        // It begins in its user's queue, or in its caller's if it has no user.
        let mut tenant = tenants(ids).next_back()?;
        let mut head = self.pass_queue(claim, tenant).await;

        loop {
            let obstacle = self.obstacle(&self.ledgers.lock(ids), claim, ids, Instant::now());
            let Some(obstacle) = obstacle else {
                return Some(head);
            };

            if obstacle.tenant.ledger == tenant.ledger {
                tokio::time::sleep(obstacle.pause).await;
            } else {
                // Like a single request, it waits in the queue of the tenant that holds it back.
                drop(head);
                tenant = obstacle.tenant;
                head = self.pass_queue(claim, tenant).await;
            }
        }
    }

    /// Joins a tenant's queue, and waits until all who came earlier have left it.
    async fn pass_queue(&self, claim: Claim<'_>, tenant: TenantKey) -> Head<'_> {
        let (queue, _length) = self.join_queue(claim, tenant);
        let waiting = Waiting {
            shares: self,
            tenant,
        };
        Head {
            _waiting: waiting,
            _first: queue.lock_owned().await,
        }
    }
}
