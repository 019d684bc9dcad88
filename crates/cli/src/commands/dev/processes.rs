//! The processes of a local cluster.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::identity;
use super::layout::NodePlan;

/// How long a stopping node may take to hand over the leadership of its shards and flush its data.
/// After that, it is killed.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a node, and appends its output to its log.
fn spawn(program: &Path, plan: &NodePlan) -> io::Result<Child> {
    if let Some(directory) = plan.log.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&plan.log)?;

    let mut command = Command::new(program);
    set_environment(&mut command, plan);
    command
        .args(plan.command_line())
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Each node gets its own process group. Ctrl-C then reaches only this process, which
        // shuts the nodes down cleanly.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
}

/// Adapts the environment that a node inherits from this process.
fn set_environment(command: &mut Command, plan: &NodePlan) {
    // These variables are meant for a single node. Here, all nodes would inherit them, and
    // advertise the same address.
    command
        .env_remove("CIRRUS_ADVERTISE")
        .env_remove("CIRRUS_JOIN")
        .env_remove("CIRRUS_HTTP_ADVERTISE");

    // A node without these ports gets empty addresses, which replace any inherited ones.
    let redis_address = plan.redis_address.as_deref().unwrap_or_default();
    let memcached_address = plan.memcached_address.as_deref().unwrap_or_default();
    command
        .env("CIRRUS_REDIS_LISTEN", redis_address)
        .env("CIRRUS_MEMCACHED_LISTEN", memcached_address);

    identity::configure(command, &plan.jwt_keys);

    if std::env::var_os("CIRRUS_MEMCACHED_ALLOW_FLUSH").is_none() {
        command.env("CIRRUS_MEMCACHED_ALLOW_FLUSH", "true");
    }
    // These nodes rarely have a load balancer to wait for.
    if std::env::var_os("CIRRUS_STOP_PAUSE_MS").is_none() {
        command.env("CIRRUS_STOP_PAUSE_MS", "0");
    }
    // They all stop together, and whoever stops two of them wants to see an outage.
    command.env("CIRRUS_STOP_WAIT_MS", "0");
}

/// How a node's process ended.
pub(crate) struct Exit {
    pub(crate) plan: NodePlan,
    pub(crate) pid: u32,
    status: io::Result<ExitStatus>,
}

impl Exit {
    /// Describes how the process ended.
    pub(crate) fn description(&self) -> String {
        let status = match &self.status {
            Ok(status) => status,
            Err(error) => return format!("has an unknown exit status: {error}"),
        };
        let Some(signal_number) = status.signal() else {
            return format!("ended with {status}");
        };
        match Signal::try_from(signal_number) {
            Ok(signal) => format!("was ended by {signal}"),
            // The signal has no name, but the status shows its number.
            Err(_) => format!("was ended by {status}"),
        }
    }
}

/// All running nodes.
pub(crate) struct Processes {
    /// The path of this program at its start. If a new version replaces the file, a node that
    /// restarts runs the new version.
    program: PathBuf,
    /// The process id of each node's id.
    pids: BTreeMap<u64, u32>,
    exits: JoinSet<Exit>,
}

impl Processes {
    pub(crate) fn new() -> io::Result<Processes> {
        Ok(Processes {
            program: std::env::current_exe()?,
            pids: BTreeMap::new(),
            exits: JoinSet::new(),
        })
    }

    /// Starts a node, and returns the id of its process.
    pub(crate) fn start(&mut self, plan: &NodePlan) -> Result<u32, String> {
        if let Some(pid) = self.pids.get(&plan.node_id) {
            return Err(format!(
                "node {} is running (pid {pid}), so there is nothing to start",
                plan.node_id
            ));
        }

        let mut child = spawn(&self.program, plan)
            .map_err(|error| format!("node {} did not start: {error}", plan.node_id))?;
        let pid = child
            .id()
            .expect("invariant: a process has an id until it is awaited");
        self.pids.insert(plan.node_id, pid);

        // Nothing is written to the node's standard input. It closes when this process ends,
        // however that happens, and the node then stops.
        let lifeline = child.stdin.take();
        let plan = plan.clone();

        self.exits.spawn(async move {
            // The lifeline must stay open for as long as the node is to run.
            let status = child.wait().await;
            drop(lifeline);
            Exit { plan, pid, status }
        });
        Ok(pid)
    }

    /// Sends a signal to a node, and returns the id of its process.
    pub(crate) fn signal_node(&self, node_id: u64, signal: Signal) -> Result<u32, String> {
        let Some(&pid) = self.pids.get(&node_id) else {
            return Err(format!(
                "node {node_id} is not running, so there is nothing to stop"
            ));
        };
        kill(Pid::from_raw(pid as i32), signal)
            .map_err(|error| format!("cannot send {signal} to node {node_id}: {error}"))?;
        Ok(pid)
    }

    pub(crate) fn is_running(&self, node_id: u64) -> bool {
        self.pids.contains_key(&node_id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pids.is_empty()
    }

    /// Waits until a node ends. Returns `None` if none is left.
    pub(crate) async fn next_exit(&mut self) -> Option<Exit> {
        let exit = self
            .exits
            .join_next()
            .await?
            .expect("invariant: waiting for a process does not panic");
        self.pids.remove(&exit.plan.node_id);
        Some(exit)
    }

    /// Asks all nodes to stop, and waits until they have stopped. Kills the remaining nodes after
    /// [`STOP_TIMEOUT`], or as soon as `hurry` is ready.
    pub(crate) async fn stop(mut self, hurry: impl Future<Output = ()>) {
        self.signal(Signal::SIGTERM);
        let graceful_stop = tokio::time::timeout(STOP_TIMEOUT, self.wait_for_all());
        let have_stopped = tokio::select! {
            outcome = graceful_stop => outcome.is_ok(),
            () = hurry => false,
        };

        if !have_stopped {
            self.signal(Signal::SIGKILL);
            self.wait_for_all().await;
        }
    }

    async fn wait_for_all(&mut self) {
        while self.next_exit().await.is_some() {}
    }

    fn signal(&self, signal: Signal) {
        for pid in self.pids.values() {
            // The process may have just ended, which is fine.
            let _ = kill(Pid::from_raw(*pid as i32), signal);
        }
    }
}
