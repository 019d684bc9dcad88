//! The lease that a node holds from the decision that it may stop until its process ends.
//!
//! The lease is not stored anywhere. A node first claims it in its own status, and then reads the
//! status of all others. So of two nodes that do this at once, at least one sees the other's claim,
//! and withdraws. A node that does not answer counts as stopped. After the holder's process has
//! ended, its absence holds the next node back, until it has returned and caught up.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::NodeReports;
use cirrus_platform::retry::RetryPolicy;
use cirrus_routing::ClusterView;

use crate::status::LocalStatus;
use crate::status::survey::Surveyor;

/// Nodes that claim the lease at the same time all withdraw, each for a random time.
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(600)).with_jitter();
/// A node that has not been ready for this long gets the lease without asking. It serves nobody,
/// and its restart may be the repair.
const UNREADY_MAX: Duration = Duration::from_secs(10);

/// This node's claim to be the one that stops. Dropping it withdraws the claim, unless the node has
/// [begun to stop](LocalStatus::note_stopping).
#[must_use]
pub struct StopLease {
    status: Arc<LocalStatus>,
}

impl Drop for StopLease {
    fn drop(&mut self) {
        self.status.remove_stop_claim();
    }
}

/// Gives this node the lease when the cluster can spare it.
pub struct StopLeases {
    cluster: Arc<ClusterView>,
    status: Arc<LocalStatus>,
    surveyor: Arc<Surveyor>,
}

impl StopLeases {
    /// Creates the part. It sends nothing until a lease is requested.
    pub fn new(
        cluster: &Arc<ClusterView>,
        status: &Arc<LocalStatus>,
        surveyor: &Arc<Surveyor>,
    ) -> Arc<Self> {
        Arc::new(StopLeases {
            cluster: cluster.clone(),
            status: status.clone(),
            surveyor: surveyor.clone(),
        })
    }

    /// Claims the lease without asking whether the cluster can spare this node.
    pub(crate) fn claim(&self) -> StopLease {
        self.status.add_stop_claim();
        StopLease {
            status: self.status.clone(),
        }
    }

    /// Takes the lease if no other node has it, and every shard keeps a majority without this node.
    /// A node that has been removed, or has not been ready for ten seconds, always gets it. This
    /// takes a few seconds at most.
    ///
    /// # Errors
    /// The reasons why this node must not stop now, for people.
    pub(crate) async fn try_acquire(&self) -> Result<StopLease, Vec<String>> {
        if self.serves_nobody() {
            return Ok(self.claim());
        }

        // A node that cannot be spared anyway must not hold others back with its claim.
        let mut reports = self.ask_and_check().await?;

        let lease = self.claim();
        reports.update(self.ask_nodes().await);
        reports.check_may_stop(self.cluster.node_id())?;
        Ok(lease)
    }

    /// Returns why [`Self::try_acquire`] would fail now, without claiming anything.
    pub(super) async fn obstacles(&self) -> Vec<String> {
        if self.serves_nobody() {
            return Vec::new();
        }
        self.ask_and_check().await.err().unwrap_or_default()
    }

    /// Waits for the lease, without a time limit. Passes the reasons for each delay to `report`.
    pub async fn acquire(&self, mut report: impl FnMut(&[String])) -> StopLease {
        let mut retries = RETRY.start();
        loop {
            match self.try_acquire().await {
                Ok(lease) => return lease,
                Err(obstacles) => report(&obstacles),
            }
            retries.pause().await;
        }
    }

    fn serves_nobody(&self) -> bool {
        let is_shut_out = self.cluster.check_speaks_for_cluster().is_err();
        is_shut_out || self.status.unready_for() >= UNREADY_MAX
    }

    /// Returns the nodes' answers if they allow this node to stop, and otherwise the obstacles.
    async fn ask_and_check(&self) -> Result<NodeReports, Vec<String>> {
        let ask = || async { Ok::<_, Infallible>(self.ask_nodes().await) };
        let Ok(reports) = NodeReports::after_catch_up(ask).await;
        reports.check_may_stop(self.cluster.node_id())?;
        Ok(reports)
    }

    /// Returns answers that all nodes have given after this call.
    async fn ask_nodes(&self) -> NodeReports {
        self.surveyor.shared_survey().await.node_reports()
    }
}
