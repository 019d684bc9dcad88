//! `cirrus dev`: runs a local cluster, with a separate process for each node.
//!
//! The nodes are child processes that run `serve`. They stop when this process does: it sends them
//! SIGTERM if it stops normally, and their standard input ends if it dies. A node that ends by
//! itself is reported, but not restarted, so that you can observe how the cluster copes.
//! `cirrus dev start-node` starts it again.

mod call_feed;
mod identity;
mod layout;
mod node_commands;
mod processes;
mod readiness;
mod reload;
mod requests;
mod terminal;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Credentials;
use cirrus_platform::ResourceLimits;
use cirrus_proto::settings::too_many_shards;
use cirrus_proto::{counted, json_object};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::layout::NodePlan;
use self::processes::{Exit, Processes};
use self::readiness::ReadyCluster;
use self::reload::Reloader;
use self::requests::PendingRequest;
use self::terminal::Terminal;
use super::signals::StopSignals;
use crate::arguments::{DevArgs, DevCommand, Format};
use crate::dev_socket::{self, DevCluster, NodeReply, NodeRequest, SocketFile};
use crate::failure::{CommandError, Outcome};
use crate::output;
use crate::server::Server;

/// Number of lines to show from the end of a failed node's log.
const LOG_LINES: usize = 10;
/// How long to wait for a node to exit if it is still running when it is to be started again. It
/// may have been killed just before.
const EXIT_WAIT: Duration = Duration::from_secs(3);

/// How this command reaches its cluster, and where it reports.
#[derive(Clone)]
struct Context {
    endpoints: Vec<String>,
    credentials: Credentials,
    terminal: Terminal,
    format: Format,
}

/// Starts a cluster, says how to use it once it is ready, and runs it until a signal arrives.
pub(crate) async fn run(server: &dyn Server, mut arguments: DevArgs, format: Format) -> Outcome {
    match &arguments.command {
        Some(DevCommand::StartNode { node, data_dir }) => {
            let ready_timeout = Duration::from_millis(arguments.wait);
            return node_commands::start(*node, data_dir.as_deref(), ready_timeout, format).await;
        }
        Some(DevCommand::StopNode {
            node,
            kill,
            data_dir,
        }) => {
            let request = if *kill {
                NodeRequest::Kill(*node)
            } else {
                NodeRequest::Stop(*node)
            };
            return node_commands::stop(request, data_dir.as_deref(), format).await;
        }
        Some(DevCommand::Token(token)) => return identity::print_token(token, format),
        None => {}
    }

    // The nodes log these, too, but only to their files.
    for variable in server.unknown_variables() {
        output::explain(format!("warning: {}", variable.problem));
    }

    let is_new = !arguments.data_dir.exists();
    let credentials = prepare_security(&mut arguments)?;
    let plans = plan_nodes(&arguments)?;
    identity::prepare(&arguments.data_dir)
        .map_err(|error| output::at(&arguments.data_dir, error))?;
    if is_new {
        ignore_in_git(&arguments.data_dir)
            .map_err(|error| output::at(&arguments.data_dir, error))?;
    }

    let context = Context {
        endpoints: plans.iter().map(|plan| plan.address.clone()).collect(),
        credentials,
        terminal: Terminal::start(std::io::stderr())?,
        format,
    };
    let terminal = &context.terminal;
    let mut signals = StopSignals::listen()?;
    let mut processes = Processes::new()?;
    let mut pids = Vec::new();
    for plan in &plans {
        let pid = processes.start(plan)?;
        pids.push(pid);
    }

    // Whoever waits for the word "ready" expects to find the project deployed.
    let mut reloader = Reloader::new(context.clone());
    let starting = async {
        let ready = wait_until_ready(&arguments, &plans, &context.credentials).await?;
        reloader.deploy().await;
        Ok(ready)
    };
    let startup = tokio::select! {
        startup = starting => startup,
        Some(exit) = processes.next_exit() => Err(early_exit_error(&exit)),
        () = signals.next() => {
            processes.stop(signals.next()).await;
            return Ok(ExitCode::SUCCESS);
        }
    };
    let ready = match startup {
        Ok(ready) => ready,
        Err(error) => {
            processes.stop(signals.next()).await;
            return Err(error);
        }
    };

    let (request_sender, node_requests) = mpsc::channel(1);
    let mut socket = None;
    if !arguments.unlisted {
        match publish(
            &arguments,
            &plans,
            ready.cluster_id,
            &context,
            request_sender,
        ) {
            Ok(file) => socket = Some(file),
            Err(problem) => terminal.report(format!(
                "warning: other commands cannot find this cluster: {problem}"
            )),
        }
    }

    let announcement = Announcement {
        plans: &plans,
        pids: &pids,
        shard_count: ready.shard_count,
        endpoints: &context.endpoints,
        admin_directory: context.credentials.directory.as_deref(),
        is_listed: socket.is_some(),
    };
    terminal.flush().await;
    announcement.print(format)?;

    tokio::spawn(reloader.watch());
    let call_feed = tokio::spawn(call_feed::run(context.clone()));
    let outcome = supervise(
        &plans,
        processes,
        signals,
        socket,
        node_requests,
        call_feed,
        terminal,
    )
    .await;
    terminal.flush().await;
    outcome
}

/// Plans the nodes, checks that their ports are free, and warns if they get too many shards.
fn plan_nodes(arguments: &DevArgs) -> Result<Vec<NodePlan>, CommandError> {
    let limits = ResourceLimits::of_this_process();
    let plans = NodePlan::all(arguments, limits.processors, limits.memory_bytes);
    check_ports(&plans)?;

    if let Some(shards) = arguments.shards
        && let Some(warning) = too_many_shards(shards, plans.len())
    {
        output::explain(format!("warning: {warning}"));
    }
    Ok(plans)
}

/// Waits until the cluster is ready, for as long as `--wait` allows.
async fn wait_until_ready(
    arguments: &DevArgs,
    plans: &[NodePlan],
    credentials: &Credentials,
) -> Result<ReadyCluster, CommandError> {
    let limit = Duration::from_millis(arguments.wait);
    match timeout(limit, readiness::wait(plans, credentials)).await {
        Ok(ready) => Ok(ready),
        Err(_) => Err(CommandError::local(format!(
            "the cluster is not ready after {} ms; the nodes' logs are in {}",
            arguments.wait,
            arguments.data_dir.display()
        ))),
    }
}

/// Returns the error for a node that has ended before the cluster was ready.
fn early_exit_error(exit: &Exit) -> CommandError {
    CommandError::local(format!(
        "{}; its log ends with\n{}",
        describe(exit),
        log_end(&exit.plan.log)
    ))
}

/// Reports nodes that end, and serves requests for nodes. After a signal, stops the cluster.
async fn supervise(
    plans: &[NodePlan],
    mut processes: Processes,
    mut signals: StopSignals,
    socket: Option<SocketFile>,
    mut node_requests: mpsc::Receiver<PendingRequest>,
    call_feed: JoinHandle<()>,
    terminal: &Terminal,
) -> Outcome {
    // Requests to start a node arrive only through the socket.
    let can_restart_nodes = socket.is_some();
    loop {
        if processes.is_empty() && !can_restart_nodes {
            return Err(CommandError::local(
                "all nodes have exited; check the nodes' logs, and run `cirrus dev` again",
            ));
        }
        tokio::select! {
            () = signals.next() => break,
            Some(exit) = processes.next_exit() => {
                let mut text = describe(&exit);
                if can_restart_nodes {
                    let node_id = exit.plan.node_id;
                    text.push_str(&format!("; `cirrus dev start-node {node_id}` starts it again"));
                }
                terminal.report(text);
            }
            Some(pending) = node_requests.recv() => {
                let reply = execute(plans, &mut processes, pending.request, terminal).await;
                // If the command that asked has gone, nobody needs the answer.
                let _ = pending.reply.send(reply);
            }
        }
    }

    // The feed would take the end of the nodes for an outage.
    call_feed.abort();

    // Other commands no longer find the cluster while it stops. A second signal kills the nodes.
    drop(socket);
    processes.stop(signals.next()).await;
    Ok(ExitCode::SUCCESS)
}

/// Lets other commands find the cluster, until the returned file is dropped.
fn publish(
    arguments: &DevArgs,
    plans: &[NodePlan],
    cluster_id: String,
    context: &Context,
    request_sender: mpsc::Sender<PendingRequest>,
) -> Result<SocketFile, String> {
    let data_dir = arguments
        .data_dir
        .canonicalize()
        .map_err(|error| output::at(&arguments.data_dir, error))?;
    let cluster = DevCluster {
        cluster_id,
        endpoints: context.endpoints.clone(),
        http_addresses: plans.iter().map(|plan| plan.http_address.clone()).collect(),
        credentials: context.credentials.directory.clone(),
        data_dir,
    };
    // JSON cannot hold a path that is not UTF-8. Fail now, instead of on each connection.
    serde_json::to_string(&cluster).map_err(|error| output::at(&cluster.data_dir, error))?;

    let (listener, socket) = dev_socket::listen()?;
    tokio::spawn(requests::serve(listener, cluster, request_sender));
    Ok(socket)
}

/// Starts a node, or sends it the signal to stop.
async fn execute(
    plans: &[NodePlan],
    processes: &mut Processes,
    request: NodeRequest,
    terminal: &Terminal,
) -> NodeReply {
    let node_id = request.node_id();
    let Some(plan) = plans.iter().find(|plan| plan.node_id == node_id) else {
        return Err(format!(
            "there is no node {node_id}: `cirrus dev` runs nodes 1 to {}",
            plans.len()
        ));
    };

    let pid = match request {
        NodeRequest::Start(_) => restart(plan, processes, terminal).await?,
        NodeRequest::Stop(_) => processes.signal_node(node_id, Signal::SIGTERM)?,
        NodeRequest::Kill(_) => processes.signal_node(node_id, Signal::SIGKILL)?,
    };

    // The command that asked may have another working directory.
    let log = std::path::absolute(&plan.log).map_err(|error| output::at(&plan.log, error))?;
    Ok((pid, log))
}

/// Starts a node that has ended, and returns the id of its process.
async fn restart(
    plan: &NodePlan,
    processes: &mut Processes,
    terminal: &Terminal,
) -> Result<u32, String> {
    let node_id = plan.node_id;

    // The node may have been killed just now, so wait a little for its end. If it goes on running,
    // starting it fails below.
    while processes.is_running(node_id) {
        let Ok(Some(exit)) = timeout(EXIT_WAIT, processes.next_exit()).await else {
            break;
        };
        terminal.report(describe(&exit));
    }

    let pid = processes.start(plan)?;
    terminal.report(format!("node {node_id} was started again (pid {pid})"));
    Ok(pid)
}

/// The data directory usually lies in a project's repository, and has private keys.
fn ignore_in_git(data_dir: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(data_dir)?;
    std::fs::write(data_dir.join(".gitignore"), "*\n")
}

/// Creates the certificates of a new secure cluster, and returns the administrator's credentials.
///
/// A cluster that is resumed stays as it was. So this also switches on `encrypt` and `secure` in
/// the arguments if the data directory has keys or certificates.
fn prepare_security(arguments: &mut DevArgs) -> Result<Credentials, CommandError> {
    let first_node = arguments.data_dir.join("node-1");
    if first_node.join("keys").exists() {
        arguments.encrypt = true;
    }

    let certificates = layout::certificates(arguments);
    if arguments.secure && !certificates.exists() {
        if first_node.join("data").exists() {
            return Err(CommandError::local(format!(
                "{} has a cluster without TLS; use a different --data-dir with --secure",
                arguments.data_dir.display()
            )));
        }
        super::security::certificates::create(&certificates, arguments.nodes.into(), None)?;
    }
    arguments.secure = certificates.exists();

    let admin_directory = if arguments.secure {
        Some(std::path::absolute(certificates.join("admin"))?)
    } else {
        None
    };
    Ok(credentials_for(admin_directory))
}

/// Returns the credentials for a local cluster: only the administrator's certificate if the cluster
/// is secure, and otherwise the environment's token or password.
fn credentials_for(admin_directory: Option<PathBuf>) -> Credentials {
    match admin_directory {
        Some(directory) => Credentials {
            directory: Some(directory),
            ..Credentials::default()
        },
        // A directory from the environment would switch TLS on, which this cluster lacks.
        None => Credentials {
            directory: None,
            ..Credentials::from_environment()
        },
    }
}

/// Checks that all ports are free, since an error is easier to understand here than in a node's
/// log.
fn check_ports(plans: &[NodePlan]) -> Result<(), CommandError> {
    for plan in plans {
        for address in plan.addresses() {
            TcpListener::bind(address).map_err(|error| {
                format!("node {} cannot listen on {address}: {error}", plan.node_id)
            })?;
        }
    }
    Ok(())
}

/// What the user learns about a cluster that is ready.
struct Announcement<'a> {
    plans: &'a [NodePlan],
    /// The process ids of the nodes, in the order of their plans.
    pids: &'a [u32],
    shard_count: u32,
    endpoints: &'a [String],
    /// The administrator's credentials, if the cluster is secure.
    admin_directory: Option<&'a Path>,
    /// Whether other commands find the cluster by themselves.
    is_listed: bool,
}

impl Announcement<'_> {
    fn print(&self, format: Format) -> std::io::Result<()> {
        if format == Format::Json {
            return output::json(&self.object());
        }

        self.print_nodes()?;
        self.print_usage()?;
        output::line(format!(
            "ready: {}, {}; Ctrl-C stops the cluster",
            counted(self.plans.len(), "node"),
            counted(self.shard_count, "shard")
        ))
    }

    fn object(&self) -> Value {
        let mut nodes = Vec::new();
        for (plan, pid) in self.plans.iter().zip(self.pids) {
            nodes.push(json_object!(plan {
                node_id,
                address,
                http_address,
                redis_address,
                memcached_address,
                pid: pid,
                log: json!(plan.log)
            }));
        }
        json!({
            "ready": true,
            "shards": self.shard_count,
            "endpoints": self.endpoints,
            "console": self.console_url(),
            "credentials": self.admin_directory,
            "nodes": nodes,
        })
    }

    fn print_nodes(&self) -> std::io::Result<()> {
        let mut table = output::table(["NODE", "ADDRESS", "HTTP", "PID", "LOG"]);
        for (plan, pid) in self.plans.iter().zip(self.pids) {
            table.add_row([
                plan.node_id.to_string(),
                plan.address.clone(),
                plan.http_address.clone(),
                pid.to_string(),
                plan.log.display().to_string(),
            ]);
        }
        output::print_table(&table)
    }

    /// Says how programs and browsers reach the cluster.
    fn print_usage(&self) -> std::io::Result<()> {
        let introduction = if self.is_listed {
            "Your `cirrus` commands find this cluster. Other programs need"
        } else {
            "To use it"
        };
        let mut variables = format!("CIRRUS_ENDPOINTS={}", self.endpoints.join(","));
        if let Some(directory) = self.admin_directory {
            variables.push_str(&format!(" CIRRUS_CREDENTIALS={}", directory.display()));
        }
        output::line(format!("\n{introduction}:\nexport {variables}\n"))?;

        let first_node = &self.plans[0];
        if let Some(redis) = &first_node.redis_address
            && let Some(memcached) = &first_node.memcached_address
        {
            output::line(format!("Redis: {redis}, memcached: {memcached}"))?;
        }

        let login = if self.is_secure() {
            " (sign in with a token from `cirrus token create`)"
        } else {
            ""
        };
        output::line(format!("Console: {}{login}\n", self.console_url()))
    }

    fn console_url(&self) -> String {
        let scheme = if self.is_secure() { "https" } else { "http" };
        format!("{scheme}://{}/", self.plans[0].http_address)
    }

    fn is_secure(&self) -> bool {
        self.admin_directory.is_some()
    }
}

fn describe(exit: &Exit) -> String {
    format!(
        "node {} (pid {}) {}",
        exit.plan.node_id,
        exit.pid,
        exit.description()
    )
}

/// Returns the last lines of a log, or why it cannot be read.
fn log_end(log: &Path) -> String {
    let text = match std::fs::read(log) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => output::at(log, error),
    };
    let lines: Vec<&str> = text.lines().collect();
    let first_shown = lines.len().saturating_sub(LOG_LINES);
    lines[first_shown..].join("\n")
}
