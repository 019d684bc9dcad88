//! Finds a shard's leader, and waits for one while an election may be running.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_platform::requesters;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{LeaderView, Node, Recipient, Shard};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{MAY_FORWARD, Route, Router};

/// How often a waiting request checks for a leader.
const LEADER_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(25));

/// Leaders reported by other nodes. They count while this node has no replica of the shard, or its
/// replica has not learned of a later term, for example because its disk does not respond.
#[derive(Default)]
pub(super) struct LeaderHints {
    by_shard: Mutex<HashMap<u32, LeaderHint>>,
}

struct LeaderHint {
    leader: Recipient,
    /// The shard's term, as this node knew it when it got the hint.
    term: u64,
}

impl LeaderHints {
    /// Returns a shard's reported leader, if this node has learned of it in this term.
    fn get(&self, shard_id: u32, term: u64) -> Option<Recipient> {
        let hints = self.by_shard.lock();
        match hints.get(&shard_id) {
            Some(hint) if hint.term == term => Some(hint.leader.clone()),
            _ => None,
        }
    }

    /// Stores a shard's leader, and the term that this node knows. `None` removes the stored
    /// leader, which was wrong.
    fn learn(&self, shard_id: u32, term: u64, leader: Option<Recipient>) {
        let mut hints = self.by_shard.lock();
        if let Some(leader) = leader {
            hints.insert(shard_id, LeaderHint { leader, term });
        } else {
            hints.remove(&shard_id);
        }
    }
}

impl Router {
    /// Finds the node that serves a request to a shard: this node if `is_here` accepts its replica,
    /// or else, if `may_forward` is set, the shard's leader. While an election may be running,
    /// waits for a leader until the deadline.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, SHUTTING_DOWN.
    pub async fn route(
        &self,
        shard_id: u32,
        deadline: Instant,
        may_forward: bool,
        is_here: impl Fn(&Shard) -> bool,
    ) -> Result<Route, Failure> {
        loop {
            if let Some(shard) = self.replication.shard(shard_id)
                && is_here(&shard)
            {
                return Ok(Route::Here(shard));
            }
            if !may_forward {
                return Err(self.elsewhere(shard_id));
            }
            if let Some(leader) = self.remote_leader(shard_id) {
                return Ok(Route::Leader(leader));
            }

            let failure = self.elsewhere(shard_id);
            self.pause_before_retry(shard_id, failure, deadline, may_forward)
                .await?;
        }
    }

    /// Calls `ask` with a shard's leader, which may be this node. Waits for one during an election,
    /// and asks again if it was the wrong one.
    pub async fn with_leader<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        shard_id: u32,
        deadline: Instant,
        ask: impl Fn(Recipient) -> F,
    ) -> Result<T, Failure> {
        loop {
            let leader = match self
                .route(shard_id, deadline, MAY_FORWARD, Shard::leads)
                .await?
            {
                Route::Here(_) => self.replication.node().into(),
                Route::Leader(leader) => leader,
            };

            match ask(leader).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => {
                    self.pause_before_retry(shard_id, failure, deadline, MAY_FORWARD)
                        .await?;
                }
            }
        }
    }

    /// Pauses before a retry if the failed attempt had no effect and the shard may soon have a
    /// leader. Otherwise returns the failure, as it does if the request's client has left.
    pub fn pause_before_retry(
        &self,
        shard_id: u32,
        failure: Failure,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            // A caller that looks up its shard again should find the one after the split.
            self.learn_split(&failure);

            if !failure.has_missed_leader() {
                return Err(failure);
            }
            self.learn_leader(shard_id, &failure);

            // A new `retries` on each call is fine: the pause does not grow with the attempts.
            let mut retries = LEADER_RETRY.start_until(deadline);
            if !may_forward || !retries.can_retry() {
                return Err(failure);
            }
            self.check_wait_for_leader(shard_id, failure.clone())?;

            tokio::select! {
                () = retries.pause() => {}
                Some(()) = self.leader_changed(shard_id) => {}
            }

            // If several clients share the request, its sender retries it for those who remain.
            requesters::note_delay();
            if requesters::any_has_left() {
                return Err(failure);
            }
            Ok(())
        })
    }

    /// Remembers the other node that a failure names as the shard's leader. If it names none,
    /// forgets the earlier hint.
    fn learn_leader(&self, shard_id: u32, failure: &Failure) {
        let leader =
            Recipient::leader_in(failure).filter(|leader| leader.node_id != self.cluster.node_id());
        let term = self.leader_of(shard_id).term;
        self.hints.learn(shard_id, term, leader);
    }

    /// Waits until this node's replica learns something about its leader. Returns `None` if no
    /// replica runs.
    async fn leader_changed(&self, shard_id: u32) -> Option<()> {
        let mut leader = self.replication.shard(shard_id)?.leader();
        leader.mark_unchanged();
        leader.changed().await.ok()
    }

    /// Returns this node's replica of a shard.
    ///
    /// # Errors
    /// NOT_LEADER or NO_LEADER if it has none.
    pub fn local_replica(&self, shard_id: u32) -> Result<Arc<Shard>, Failure> {
        let replica = self.replication.shard(shard_id);
        replica.ok_or_else(|| self.elsewhere(shard_id))
    }

    /// Returns the error for a shard that this node does not lead: NOT_LEADER with the leader's
    /// address, or NO_LEADER.
    pub fn elsewhere(&self, shard_id: u32) -> Failure {
        self.leader_of(shard_id)
            .redirect(shard_id, |node| self.replication.latest_address(node))
    }

    /// Returns a shard's leader. A voter on this node knows it best, unless another node has
    /// reported a later term, or the voter does not hear from the leader because their link is
    /// broken.
    pub fn leader_of(&self, shard_id: u32) -> LeaderView {
        let shard = self.replication.shard(shard_id);
        let local_view = match &shard {
            Some(shard) => shard.leader().borrow().clone(),
            None => LeaderView::default(),
        };
        let is_voter = local_view.is_here || shard.is_some_and(|shard| shard.is_established());

        if let Some((term, node)) = self.replication.reported_leader(shard_id)
            && (term > local_view.term || !is_voter || self.is_cut_off(&local_view, term, &node))
        {
            return LeaderView {
                term,
                leader: Some(node),
                ..LeaderView::default()
            };
        }
        if is_voter {
            return local_view;
        }

        // Without a voter here, only the other nodes' claims tell whether a leader is overdue.
        let is_overdue =
            local_view.leader.is_none() && self.replication.is_long_unclaimed(shard_id);
        LeaderView {
            is_overdue,
            ..local_view
        }
    }

    /// Whether this node's replica does not hear from the node that claims to lead in the replica's
    /// own term, although that node answers calls.
    fn is_cut_off(&self, local_view: &LeaderView, claimed_term: u64, leader: &Node) -> bool {
        local_view.leader.is_none()
            && claimed_term == local_view.term
            && self.replication.is_answering(leader.node_id)
    }

    /// Returns the shard's leader, if that is another node.
    fn remote_leader(&self, shard_id: u32) -> Option<Recipient> {
        let view = self.leader_of(shard_id);
        if let Some(leader) = self.hints.get(shard_id, view.term) {
            return Some(leader);
        }

        match &view.leader {
            Some(node) if !view.is_here => Some(self.cluster.recipient(node)),
            _ => None,
        }
    }

    /// From now on, refuses requests to shards without a leader at once, since the node is
    /// stopping.
    pub fn stop_waiting_for_leaders(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Decides whether a request should keep waiting for a leader. `Ok` means that it should.
    /// Otherwise, returns the error for the client: `failure`, or one that says why this node
    /// cannot wait.
    fn check_wait_for_leader(&self, shard_id: u32, failure: Failure) -> Result<(), Failure> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Failure::new(
                Reason::ShuttingDown,
                format!(
                    "the node is stopping, so retry on another node; {}",
                    failure.message
                ),
            ));
        }
        self.cluster.check_speaks_for_cluster()?;

        // The replicas of a node whose log has failed never learn of a new leader.
        if failure.reason == Reason::NoLeader && self.replication.disk().has_failed {
            return Err(Failure {
                message: format!(
                    "the node's disk has failed, so retry on another node; {}",
                    failure.message
                ),
                ..failure
            });
        }

        if self.awaits_leader(shard_id) {
            Ok(())
        } else {
            Err(failure)
        }
    }

    /// Whether a shard without a leader may get one soon, because an election may be in progress.
    pub fn awaits_leader(&self, shard_id: u32) -> bool {
        !self.is_stopping.load(Ordering::Relaxed)
            && self.replication.outdated().is_none()
            && !self.leader_of(shard_id).is_overdue
    }
}
