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
use crate::placement::layout_editor::{EditMode, LayoutEditor};
use crate::planning::Draft;
use crate::status::survey::Surveyor;

/// The token in the layout while no restore holds the lock.
pub const NO_TOKEN: u64 = 0;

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

    /// Takes, takes over or releases the restore lock, by replacing the token `from` in the layout
    /// with `to`, and waits until the nodes know it. 0 stands for no token, so a `from` of 0 takes
    /// the lock, and a `to` of 0 releases it. `origin` records a complete restore.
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
            .change_layout(EditMode::Store, deadline, move |draft| {
                replace_token(draft, from, to, origin.as_ref())
            })
            .await?;
        self.survivors
            .await_nodes(deadline, |answer| answer.restore_token == to)
            .await;
        Ok(())
    }
}

/// Makes the change of [`RestoreLock::change_token`] in a draft.
fn replace_token(
    draft: &mut Draft,
    from: u64,
    to: u64,
    origin: Option<&Origin>,
) -> Result<(), Failure> {
    let refused = |text: &str| Err(Failure::new(Reason::ChangeRefused, text));
    // The new token is there already if this change is a repetition.
    let current = draft.layout.restore_token();
    if current != from && current != to {
        return refused("another restore has begun");
    }
    if from == NO_TOKEN && !draft.layout.planned_splits.is_empty() {
        return refused("shards are being split: wait until `cirrus cluster plan` shows no splits");
    }

    if let Some(origin) = origin {
        let time = time_with_ms(origin.at_ms);
        let event = format!("restored from {}, up to {time}", origin.url);
        draft.events.push(event);
    } else if from == NO_TOKEN {
        draft.events.push("a restore has begun".to_owned());
    } else if to == NO_TOKEN {
        draft.events.push("the restore was undone".to_owned());
    }

    let branch = draft.layout.branch_mut();
    branch.restore_token = to;
    if let Some(origin) = origin {
        branch.origin = Some(origin.clone());
    }
    Ok(())
}
