//! Starts the node again: after users' code was aborted in it, or on an operator's request.
//!
//! The process replaces its own program. It keeps its id, so the node comes back with or without a
//! process manager.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::threads;
use tokio::sync::watch;

use super::installed;
use super::liveness::Stuck;
use super::readiness::State;
use crate::node::ClusterNode;
use crate::telemetry::logging;

/// A node that has neither stopped nor put off its restart for this long after an incident probably
/// waits for a lock that the aborted code holds.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes sure that a restart follows each incident, even if the node's runtime hangs. A node that
/// was told to stop exits instead.
pub(crate) fn force_after_timeout(
    node: &Arc<ClusterNode>,
    state: watch::Receiver<State>,
    stuck: watch::Receiver<Stuck>,
) {
    let weak_node = Arc::downgrade(node);
    node.evaluators().quarantine().on_incident(move |_| {
        let node = weak_node.clone();
        let state = state.clone();
        let stuck = stuck.clone();
        let forced = threads::spawn("restart", move || {
            wait_until_hung(&node, &stuck);
            if *state.borrow() == State::Stopping {
                logging::flush();
                std::process::exit(1);
            }
            restart_process()
        });
        if let Err(error) = forced {
            tracing::error!(
                %error,
                "cannot start the thread that forces the node's restart; if the node does not \
                 restart by itself, kill the node and start it again"
            );
        }
    });
}

/// Blocks for [`STOP_TIMEOUT`], and beyond that while the node works and waits for its turn.
fn wait_until_hung(node: &Weak<ClusterNode>, stuck: &watch::Receiver<Stuck>) {
    let postponements = || {
        node.upgrade()
            .map(|node| node.control().backstop.postponements())
    };
    loop {
        let before = postponements();
        threads::sleep(STOP_TIMEOUT);
        if postponements() == before || stuck.borrow().is_some() {
            return;
        }
    }
}

/// Runs this version of the program again, with the same arguments. Exits if that fails.
pub(crate) fn restart_process() -> ! {
    // Prefer the executable's own path, since it preserves the name of the process. If an upgrade
    // has replaced that file, the running version is only available through /proc.
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(path.unwrap_or_else(|| PathBuf::from("/proc/self/exe")));

    if let Some(name) = std::env::args_os().next() {
        command.arg0(name);
    }
    replace_process(command)
}

/// Runs the installed program, with the same arguments. Exits if that fails.
pub(crate) fn run_installed_program() -> ! {
    replace_process(installed::command())
}

fn replace_process(mut command: Command) -> ! {
    logging::flush();
    let error = command.args(std::env::args_os().skip(1)).exec();

    tracing::error!(%error, "the node cannot restart itself; start the node manually");
    logging::flush();
    std::process::exit(1)
}
