//! `cirrus dev`: runs a local cluster, with a separate process for each node.
//!
//! The nodes are child processes that run `serve`. They stop when this process does: it sends them
//! SIGTERM if it stops normally, and their standard input ends if it dies. A node that ends by
//! itself is reported, but not restarted, so that you can observe how the cluster copes.
//! `cirrus dev start-node` starts it again.

mod layout;
mod processes;
mod readiness;
mod requests;
mod start_node;

use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_client::Credentials;
use cirrus_platform::ResourceLimits;
use cirrus_proto::counted;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::layout::NodePlan;
use self::processes::{Exit, Processes};
use self::requests::StartRequest;
use super::signals::StopSignals;
use crate::arguments::{DevArgs, DevCommand, Format};
use crate::dev_socket::{self, DevCluster, SocketFile, Started};
use crate::failure::{CommandError, Outcome};
use crate::output;
use crate::scheduling::processors;

/// Number of lines to show from the end of a failed node's log.
const LOG_LINES: usize = 10;
/// How long a request to start a running node waits for its end, since it may have been killed just
/// before.
const EXIT_WAIT: Duration = Duration::from_secs(3);

pub(crate) async fn run(mut args: DevArgs, format: Format) -> Outcome {
    let limit = Duration::from_millis(args.ready_timeout_ms);
    if let Some(DevCommand::StartNode { node, data_dir }) = &args.command {
        return start_node::run(*node, data_dir.as_deref(), limit, format).await;
    }
    let credentials = prepare_security(&mut args)?;
    let plans = NodePlan::all(
        &args,
        processors(),
        ResourceLimits::of_this_process().memory_bytes,
    );
    check_ports(&plans)?;
    if let Some(warning) = args
        .shards
        .and_then(|shards| cirrus_proto::settings::too_many_shards(shards, plans.len()))
    {
        output::explain(format!("warning: {warning}"));
    }
    let mut signals = StopSignals::listen()?;
    let mut processes = Processes::default();
    let pids = plans
        .iter()
        .map(|plan| processes.start(plan))
        .collect::<Result<Vec<_>, _>>()
        .map_err(CommandError::local)?;

    let (starts, mut start_requests) = mpsc::channel(1);
    let mut socket = None;
    let unready = tokio::select! {
        ready = timeout(limit, readiness::wait(&plans, &credentials)) => match ready {
            Ok((shards, cluster_id)) => {
                if !args.unlisted {
                    socket = list(&args, &plans, cluster_id, &credentials, starts)
                        .inspect_err(|problem| report(&format!("warning: other commands cannot find this cluster: {problem}")))
                        .ok();
                }
                announce(&plans, &pids, shards, credentials.directory.as_deref(), socket.is_some(), format)?;
                None
            }
            Err(_) => Some(CommandError::local(format!(
                "the cluster is not ready after {} ms; the nodes' logs are in {}",
                limit.as_millis(),
                args.data_dir.display()
            ))),
        },
        Some(exit) = processes.next_exit() => Some(CommandError::local(format!(
            "{}; its log ends with\n{}",
            describe(&exit),
            log_end(&exit.plan.log)
        ))),
        () = signals.next() => {
            processes.stop(signals.next()).await;
            return Ok(ExitCode::SUCCESS);
        }
    };
    if let Some(error) = unready {
        processes.stop(signals.next()).await;
        return Err(error);
    }

    loop {
        if processes.is_empty() && socket.is_none() {
            return Err(CommandError::local("no node is left"));
        }
        tokio::select! {
            () = signals.next() => {
                drop(socket);
                processes.stop(signals.next()).await;
                return Ok(ExitCode::SUCCESS);
            }
            Some(exit) = processes.next_exit() => report(&match socket {
                Some(_) => format!("{}; `cirrus dev start-node {}` starts it again", describe(&exit), exit.plan.node_id),
                None => describe(&exit),
            }),
            // If the command that asked has gone, nobody needs the answer.
            Some((node_id, reply)) = start_requests.recv() => drop(reply.send(start(&plans, &mut processes, node_id).await)),
        }
    }
}

/// Lets other commands find the cluster, for as long as the result is kept.
fn list(
    args: &DevArgs,
    plans: &[NodePlan],
    cluster_id: String,
    credentials: &Credentials,
    starts: mpsc::Sender<StartRequest>,
) -> Result<SocketFile, String> {
    let cluster = DevCluster {
        cluster_id,
        endpoints: plans.iter().map(|plan| plan.address.clone()).collect(),
        credentials: credentials.directory.clone(),
        data_dir: args
            .data_dir
            .canonicalize()
            .map_err(|error| output::at(&args.data_dir, error))?,
    };
    serde_json::to_string(&cluster).map_err(|error| output::at(&cluster.data_dir, error))?;
    let (listener, socket) = dev_socket::listen()?;
    tokio::spawn(requests::serve(listener, cluster, starts));
    Ok(socket)
}

/// Starts a node that has ended.
async fn start(plans: &[NodePlan], processes: &mut Processes, node_id: u64) -> Started {
    let plan = plans.iter().find(|plan| plan.node_id == node_id);
    let plan = plan.ok_or_else(|| {
        format!(
            "there is no node {node_id}: `cirrus dev` runs nodes 1 to {}",
            plans.len()
        )
    })?;
    while processes.is_running(node_id)
        && let Ok(Some(exit)) = timeout(EXIT_WAIT, processes.next_exit()).await
    {
        report(&describe(&exit));
    }
    let pid = processes.start(plan)?;
    report(&format!("node {node_id} was started again (pid {pid})"));
    Ok((
        pid,
        std::path::absolute(&plan.log).map_err(|error| output::at(&plan.log, error))?,
    ))
}

/// Creates the certificates of a new secure cluster. A cluster that is resumed stays as it was.
/// Returns the administrator's credentials.
fn prepare_security(args: &mut DevArgs) -> Result<Credentials, CommandError> {
    let certificates = layout::certificates(args);
    let first_node = args.data_dir.join("node-1");
    args.encrypt |= first_node.join("keys").exists();
    if args.secure && !certificates.exists() {
        if first_node.join("data").exists() {
            return Err(CommandError::local(format!(
                "{} has a cluster without TLS: name another --data-dir",
                args.data_dir.display()
            )));
        }
        super::security::certificates::create(&certificates, args.nodes.into(), None)?;
    }
    args.secure = certificates.exists();
    Ok(match args.secure {
        true => Credentials {
            directory: Some(std::path::absolute(certificates.join("admin"))?),
            ..Credentials::default()
        },
        false => Credentials {
            directory: None,
            ..Credentials::from_environment()
        },
    })
}

/// Checks that all ports are free, since an error is easier to understand here than in a node's
/// log.
fn check_ports(plans: &[NodePlan]) -> Result<(), CommandError> {
    for plan in plans {
        for address in [&plan.address, &plan.http_address]
            .into_iter()
            .chain(&plan.redis_address)
            .chain(&plan.memcached_address)
        {
            TcpListener::bind(address).map_err(|error| {
                CommandError::local(format!(
                    "node {} cannot listen on {address}: {error}",
                    plan.node_id
                ))
            })?;
        }
    }
    Ok(())
}

fn announce(
    plans: &[NodePlan],
    pids: &[u32],
    shards: u32,
    admin: Option<&Path>,
    is_listed: bool,
    format: Format,
) -> std::io::Result<()> {
    let endpoints: Vec<&str> = plans.iter().map(|plan| plan.address.as_str()).collect();
    let console = format!(
        "{}://{}/",
        if admin.is_some() { "https" } else { "http" },
        plans[0].http_address
    );
    match format {
        Format::Json => {
            let nodes = plans.iter().zip(pids).map(|(plan, pid)| {
                json!({
                    "node_id": plan.node_id,
                    "address": plan.address,
                    "http_address": plan.http_address,
                    "redis_address": plan.redis_address,
                    "memcached_address": plan.memcached_address,
                    "pid": pid,
                    "log": plan.log,
                })
            });
            let nodes: Vec<_> = nodes.collect();
            output::json(
                &json!({ "ready": true, "shards": shards, "endpoints": endpoints, "console": console, "credentials": admin, "nodes": nodes }),
            )
        }
        Format::Table => {
            let mut table = output::table(["NODE", "ADDRESS", "HTTP", "PID", "LOG"]);
            for (plan, pid) in plans.iter().zip(pids) {
                let node_id = plan.node_id.to_string();
                let log = plan.log.display().to_string();
                table.add_row([
                    &node_id,
                    &plan.address,
                    &plan.http_address,
                    &pid.to_string(),
                    &log,
                ]);
            }
            output::print_table(&table)?;
            let credentials = admin
                .map(|admin| format!(" CIRRUS_CREDENTIALS={}", admin.display()))
                .unwrap_or_default();
            let who = if is_listed {
                "Your `cirrus` commands find this cluster. Other programs need"
            } else {
                "To use it"
            };
            output::line(format!(
                "\n{who}:\nexport CIRRUS_ENDPOINTS={}{credentials}\n",
                endpoints.join(",")
            ))?;
            if let Some((redis, memcached)) = plans[0]
                .redis_address
                .as_ref()
                .zip(plans[0].memcached_address.as_ref())
            {
                output::line(format!("Redis: {redis}, memcached: {memcached}"))?;
            }
            let login = if admin.is_some() {
                " (sign in with a token from `cirrus token create`)"
            } else {
                ""
            };
            output::line(format!("Console: {console}{login}\n"))?;
            output::line(format!(
                "ready: {}, {}; Ctrl-C stops the cluster",
                counted(plans.len(), "node"),
                counted(shards, "shard")
            ))
        }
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

fn report(text: &str) {
    // Ignore errors. If standard error is closed, the message is lost, but the cluster keeps
    // running.
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn log_end(log: &Path) -> String {
    let text = std::fs::read(log).map_or_else(
        |error| format!("{}: {error}", log.display()),
        |bytes| String::from_utf8_lossy(&bytes).into_owned(),
    );
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}
