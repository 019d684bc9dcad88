//! Takes operators' requests to stop or restart this node, and passes them on to its process.

use std::sync::{Arc, OnceLock};

use cirrus_proto::v1::{
    RestartNodeRequest, RestartNodeResponse, StopNodeRequest, StopNodeResponse,
};
use cirrus_proto::{Failure, Reason, feature_level, refused};
use cirrus_replication::Replication;
use futures::future::BoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use super::lease::StopLeases;
use crate::status::LocalStatus;

/// The program with which the node would restart.
pub trait InstalledProgram: Send + Sync {
    /// Checks that the program runs, and accepts the node's configuration. Dropping the future
    /// cancels that.
    ///
    /// # Errors
    /// CHANGE_REFUSED, with what the program has said.
    fn check(&self) -> BoxFuture<'_, Result<ProgramVersion, Failure>>;
}

/// What an [`InstalledProgram`] says about itself.
pub struct ProgramVersion {
    /// For example "0.4.0".
    pub version: String,
    /// The highest feature level that it supports. It also supports the one below.
    pub feature_level_max: u32,
}

/// What an operator has told this node's process to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopOrder {
    /// To stop, and to end.
    Exit,
    /// To stop, and to run the installed program.
    Restart,
}

/// Serves the requests that concern this node's process.
pub struct StopOrders {
    replication: Arc<Replication>,
    status: Arc<LocalStatus>,
    leases: Arc<StopLeases>,
    program: OnceLock<Box<dyn InstalledProgram>>,
    /// Locked during a request to restart, so that requests start one child process at a time.
    restarting: Mutex<()>,
    order: watch::Sender<Option<StopOrder>>,
}

impl StopOrders {
    /// Creates the service. It restarts the node only after [`StopOrders::attach`].
    pub fn new(
        replication: &Arc<Replication>,
        status: &Arc<LocalStatus>,
        leases: &Arc<StopLeases>,
    ) -> Self {
        StopOrders {
            replication: replication.clone(),
            status: status.clone(),
            leases: leases.clone(),
            program: OnceLock::new(),
            restarting: Mutex::new(()),
            order: watch::Sender::new(None),
        }
    }

    /// Connects the service to the node's installed program. Only the first call counts.
    pub fn attach(&self, program: Box<dyn InstalledProgram>) {
        self.program.get_or_init(|| program);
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

    /// Makes this node restart with its installed program, if that program passes its check, and
    /// the node gets the stop lease now.
    ///
    /// # Errors
    /// Those of [`Self::stop_node`]. CHANGE_REFUSED if the program cannot take over, or the node is
    /// stopping for another reason. DEADLINE_EXCEEDED. Nothing has changed after an error.
    pub async fn restart_node(
        &self,
        request: RestartNodeRequest,
        deadline: Instant,
    ) -> Result<RestartNodeResponse, Failure> {
        self.check_is_this_process(request.node_id, request.starts)?;

        let restarting = self.check_and_restart(request);
        timeout_at(deadline, restarting).await.map_err(|_| {
            let text = "the request timed out while the node checked its installed program and the \
                        other nodes; the node does not restart. Retry with a longer timeout";
            Failure::new(Reason::DeadlineExceeded, text)
        })?
    }

    async fn check_and_restart(
        &self,
        request: RestartNodeRequest,
    ) -> Result<RestartNodeResponse, Failure> {
        let _one_at_a_time = self.restarting.lock().await;
        let installed = self.check_program().await?;

        let obstacles = if self.current() == Some(StopOrder::Restart) {
            // The request is a repetition.
            Vec::new()
        } else if request.dry_run {
            self.check_is_not_stopping()?;
            self.leases.obstacles().await
        } else {
            self.try_begin_restart().await?
        };
        Ok(RestartNodeResponse {
            installed_version: installed.version,
            installed_feature_level_max: installed.feature_level_max,
            obstacles,
        })
    }

    async fn check_program(&self) -> Result<ProgramVersion, Failure> {
        let level = self.replication.feature_level();
        level.require(feature_level::MIN)?;
        let Some(program) = self.program.get() else {
            return Err(Failure::new(
                Reason::NotReady,
                "the node is still starting; retry when the node is ready",
            ));
        };

        let installed = program.check().await?;
        check_supports_level(&installed, level.number())?;
        Ok(installed)
    }

    /// Returns the obstacles. If there are none, the restart has begun.
    async fn try_begin_restart(&self) -> Result<Vec<String>, Failure> {
        let _lease = match self.leases.try_acquire().await {
            Ok(lease) => lease,
            Err(obstacles) => return Ok(obstacles),
        };
        self.check_is_not_stopping()?;

        tracing::info!("an operator has asked this node to restart with its installed program");
        self.status.note_stopping();
        self.order.send_modify(|order| {
            // An order to exit may have arrived at this very moment, and must win.
            order.get_or_insert(StopOrder::Restart);
        });
        Ok(Vec::new())
    }

    fn check_is_not_stopping(&self) -> Result<(), Failure> {
        if self.status.is_stopping() {
            return Err(refused(
                "the node is stopping already; wait until the node has stopped",
            ));
        }
        Ok(())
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
                "node {node_id} has restarted since its status was read (start count {}, expected \
                 {starts}); check whether the node still needs this request",
                local.starts
            );
            return Err(refused(text));
        }
        Ok(())
    }
}

/// Checks that a program would start in a cluster at this feature level.
fn check_supports_level(program: &ProgramVersion, level: u32) -> Result<(), Failure> {
    let remedy = if program.feature_level_max < level {
        "the upgrade has been finalized, so a downgrade is no longer possible"
    } else if program.feature_level_max > level + 1 {
        "upgrade by one minor version at a time, and finalize each upgrade before the next"
    } else {
        return Ok(());
    };

    let text = format!(
        "the installed version {} does not support the cluster's feature level {level}: {remedy}",
        program.version
    );
    Err(refused(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_must_support_the_clusters_level() {
        let program = ProgramVersion {
            version: "0.5.0".to_owned(),
            feature_level_max: 5,
        };
        let supported = (3..=6).filter(|level| check_supports_level(&program, *level).is_ok());
        assert_eq!(Vec::from_iter(supported), [4, 5]);
    }
}
