//! Closes the cluster for a restore, stores that restore, and opens the cluster again.
//!
//! While the layout has a restore's token, no shard splits, and all shards refuse requests without
//! that token ([`ClusterView::check_not_restoring`]).

use std::sync::Arc;

use cirrus_proto::internal::v1::{RecoveryAnswer, StoredLayout, StoredRestore};
use cirrus_proto::v1::RestoreState;
use cirrus_proto::{Failure, refused};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::peers::RecoveryPeers;
use crate::placement::layout_editor::{EditMode, LayoutEditor};
use crate::planning::Draft;
use crate::status::survey::Surveyor;

/// The token in the layout while no restore holds the lock.
pub const NO_TOKEN: u64 = 0;

/// A compare-and-swap of the stored restore.
#[derive(Clone)]
pub struct RestoreChange {
    /// The token that the layout must have. [`NO_TOKEN`] closes the cluster.
    pub from_token: u64,
    /// The token that it gets, which may be the same. [`NO_TOKEN`] opens the cluster.
    pub to_token: u64,
    /// Replaces the stored restore.
    pub job: StoredRestore,
    /// Describes the change for operators.
    pub event: Option<String>,
}

/// The lock that a restore holds on the whole cluster.
pub struct RestoreLock {
    cluster: Arc<ClusterView>,
    surveyor: Arc<Surveyor>,
    editor: Arc<LayoutEditor>,
    survivors: Arc<RecoveryPeers>,
}

impl RestoreLock {
    /// Creates a handle to the lock, without taking it.
    pub fn new(
        cluster: &Arc<ClusterView>,
        surveyor: &Arc<Surveyor>,
        editor: &Arc<LayoutEditor>,
        survivors: &Arc<RecoveryPeers>,
    ) -> Arc<Self> {
        Arc::new(RestoreLock {
            cluster: cluster.clone(),
            surveyor: surveyor.clone(),
            editor: editor.clone(),
            survivors: survivors.clone(),
        })
    }

    /// Returns a layout that has all acknowledged changes.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED; NO_LEADER if this node is cut off from the catalog's leader,
    /// so that its client turns to another node.
    pub async fn latest_layout(&self) -> Result<Arc<StoredLayout>, Failure> {
        self.surveyor
            .catch_up(Instant::now() + REQUEST_TIMEOUT)
            .await?;
        Ok(self.cluster.layout())
    }

    /// Stores a change, and waits until the nodes know its new token.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the layout has neither token, or splits are planned; those of a catalog
    /// command.
    pub async fn change(&self, change: RestoreChange) -> Result<(), Failure> {
        let RestoreChange {
            from_token,
            to_token,
            ..
        } = change;
        let job_id = change.job.job_id;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.editor
            .change_layout(EditMode::Store, deadline, move |draft| change.apply(draft))
            .await?;
        if to_token == from_token {
            return Ok(());
        }

        // The catalog's leader may replace the new token at once. A later token will do, too.
        let later_token = || {
            let layout = self.cluster.layout();
            let token = layout.restore_token();
            let has_job = layout.restore().is_some_and(|job| job.job_id == job_id);
            let has_change = has_job && (token != from_token || from_token == NO_TOKEN);
            has_change.then_some(token)
        };
        let knows = |answer: &RecoveryAnswer| {
            answer.restore_token == to_token || Some(answer.restore_token) == later_token()
        };
        self.survivors.await_nodes(deadline, knows).await;
        Ok(())
    }

    /// Waits until every node that answers serves again, but for ten seconds at most.
    pub async fn await_open_nodes(&self) {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.survivors
            .await_nodes(deadline, |answer| answer.restore_token == NO_TOKEN)
            .await;
    }
}

impl RestoreChange {
    fn apply(&self, draft: &mut Draft) -> Result<(), Failure> {
        let current_token = draft.layout.restore_token();
        if current_token != self.from_token {
            // Another restore may have opened the cluster, too, so the job must match as well.
            let is_repetition =
                current_token == self.to_token && draft.layout.restore() == Some(&self.job);
            if is_repetition {
                return Ok(());
            }
            return Err(refused(
                "the restore was changed concurrently: see `cirrus jobs`",
            ));
        }
        if self.from_token == NO_TOKEN && !draft.layout.planned_splits.is_empty() {
            return Err(refused(
                "shards are being split: wait until `cirrus cluster plan` shows no splits",
            ));
        }

        draft.events.extend(self.event.clone());
        let branch = draft.layout.branch_mut();
        branch.restore_token = self.to_token;
        branch.restore = Some(self.job.clone());
        if self.job.state() == RestoreState::Done {
            branch.origin.clone_from(&self.job.origin);
        }
        Ok(())
    }
}
