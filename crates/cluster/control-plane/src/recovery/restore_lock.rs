//! Closes the cluster for a restore, and opens it again.
//!
//! While the layout has a restore's token, no shard splits, and all shards refuse requests without
//! that token ([`ClusterView::check_not_restoring`]).

use std::sync::Arc;

use cirrus_proto::v1::Origin;
use cirrus_proto::{Failure, Reason, time_with_ms};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::peers::RecoveryPeers;
use crate::placement::layout_editor::LayoutEditor;
use crate::status::survey::Surveyor;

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

    /// Returns the token of the restore that holds the lock, or has been interrupted; 0 if there is
    /// none.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED.
    pub async fn token(&self) -> Result<u64, Failure> {
        self.surveyor
            .catch_up(Instant::now() + REQUEST_TIMEOUT)
            .await?;
        Ok(self.cluster.layout().restore_token())
    }

    /// Replaces the token in the layout, and waits until the nodes know it. 0 stands for none.
    /// `origin` records a complete restore.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the layout has neither token, or splits are planned; those of a catalog
    /// command.
    pub async fn change_token(
        &self,
        from: u64,
        to: u64,
        origin: Option<Origin>,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.editor
            .change_layout(false, deadline, move |draft| {
                let refused = |text: &str| Err(Failure::new(Reason::ChangeRefused, text));
                if ![from, to].contains(&draft.layout.restore_token()) {
                    return refused("another restore has begun");
                }
                if from == 0 && !draft.layout.planned_splits.is_empty() {
                    return refused(
                        "shards are being split: wait until `cirrus cluster plan` shows no splits",
                    );
                }
                draft.events.extend(match &origin {
                    Some(Origin { url, at_ms, .. }) => Some(format!(
                        "restored from {url}, up to {}",
                        time_with_ms(*at_ms)
                    )),
                    None if from == 0 => Some("a restore has begun".to_owned()),
                    None => (to == 0).then(|| "the restore was undone".to_owned()),
                });
                let branch = draft.layout.branch_mut();
                branch.restore_token = to;
                branch.origin = origin.clone().or(branch.origin.take());
                Ok(())
            })
            .await?;
        self.survivors
            .await_nodes(deadline, |answer| answer.restore_token == to)
            .await;
        Ok(())
    }
}
