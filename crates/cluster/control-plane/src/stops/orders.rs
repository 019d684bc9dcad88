//! Takes operators' requests to stop this node, and passes them on to its process.

use std::sync::Arc;

use cirrus_proto::v1::{StopNodeRequest, StopNodeResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Replication;
use tokio::sync::watch;

use crate::status::LocalStatus;

/// What an operator has told this node's process to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopOrder {
    /// To stop, and to end.
    Exit,
}

/// Serves the requests that concern this node's process.
pub struct StopOrders {
    replication: Arc<Replication>,
    status: Arc<LocalStatus>,
    order: watch::Sender<Option<StopOrder>>,
}

impl StopOrders {
    /// Creates the service.
    pub fn new(replication: &Arc<Replication>, status: &Arc<LocalStatus>) -> Self {
        StopOrders {
            replication: replication.clone(),
            status: status.clone(),
            order: watch::Sender::new(None),
        }
    }

    /// Returns the latest order, if there has been one.
    pub fn current(&self) -> Option<StopOrder> {
        *self.order.borrow()
    }

    /// Waits until there is an order.
    pub async fn wait(&self) -> StopOrder {
        let mut changes = self.order.subscribe();
        loop {
            if let Some(order) = *changes.borrow_and_update() {
                return order;
            }
            let changed = changes.changed().await;
            changed.expect("invariant: this object has the sender");
        }
    }

    /// Makes this node stop, even if the cluster loses its majority.
    ///
    /// # Errors
    /// INVALID_FIELD or CHANGE_REFUSED if the request is for another node or process.
    pub fn stop_node(&self, request: StopNodeRequest) -> Result<StopNodeResponse, Failure> {
        self.check_is_this_process(request.node_id, request.starts)?;

        tracing::info!("an operator has asked this node to stop without the stop lease");
        self.status.note_stopping();
        self.order.send_replace(Some(StopOrder::Exit));
        Ok(StopNodeResponse {})
    }

    /// A delayed or repeated request must not hit the node's next process.
    fn check_is_this_process(&self, node_id: u64, starts: u64) -> Result<(), Failure> {
        let local = self.replication.node();
        if node_id != local.node_id {
            let problem = format!(
                "is {node_id}, but node {} has received the request; send it to the address of \
                 the node that it concerns",
                local.node_id
            );
            return Err(Failure::invalid_field("node_id", problem));
        }
        if starts != local.starts {
            let text = format!(
                "the request is for start {starts} of node {node_id}, but the node is at start {}; \
                 read its status again",
                local.starts
            );
            return Err(Failure::new(Reason::ChangeRefused, text));
        }
        Ok(())
    }
}
