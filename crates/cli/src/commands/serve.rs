//! `cirrus serve`: runs a node.

use std::io::Read as _;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_server::{Flags, ServerConfig};
use cirrus_tls::Files;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use super::signals::StopSignals;
use crate::arguments::ServeArgs;
use crate::failure::{CommandError, Outcome};
use crate::first_certificates::{self, ADMIN_DIRECTORY, UNATTENDED_LIFETIME_MS};
use crate::scheduling::{processors, set_policy, worker_threads};
use crate::{idle_polling, output};

pub(crate) fn run(args: &ServeArgs) -> Outcome {
    let config = config(args)?;
    if args.auto_tls && !config.insecure {
        create_certificates(&config)?;
    }
    // Set the policy before any other thread is started, since threads inherit it.
    set_policy(config.scheduling)?;
    runtime(&config)?.block_on(serve(config, args.exit_with_parent))
}

/// Returns the node's configuration, from the configuration file, the environment variables and the
/// flags.
fn config(args: &ServeArgs) -> Result<ServerConfig, CommandError> {
    let flags = Flags {
        node_id: args.node_id,
        listen: args.listen.clone(),
        http_listen: args.http_listen.clone(),
        advertise: args.advertise.clone(),
        data_dir: args.data_dir.clone(),
        join: args.join.clone(),
        expect: args.expect,
        tls_dir: args.tls_dir.clone(),
        key_dir: args.key_dir.clone(),
        invitation: args.invitation.clone(),
        insecure: args.insecure.then_some(true),
        shards: args.shards,
        zone: args.zone.clone(),
        preserve_downgrade: args.preserve_downgrade.then_some(true),
        memory_mib: args.memory_mib,
        worker_threads: args.worker_threads,
        scheduling: args.scheduling.map(Into::into),
    };
    ServerConfig::load(args.config.as_deref(), &flags)
        .map_err(|error| CommandError::local(error.to_string()))
}

/// Gives a new cluster of one node its certificates, and says how to connect. Prints no secret,
/// since logs are kept in other places.
fn create_certificates(config: &ServerConfig) -> Result<(), CommandError> {
    let files = config.tls_files();
    if files.has_certificate() || cirrus_server::directory_owner(&config.data_dir)?.is_some() {
        return Ok(());
    }
    if !config.join.is_empty() {
        return Err(CommandError::local(
            "--auto-tls is for one node, but `join` is set: use `cirrus cert init`",
        ));
    }
    let authority = first_certificates::new_authority(None)?;
    let admin = config.data_dir.join(ADMIN_DIRECTORY);
    first_certificates::write_administrator(&authority, UNATTENDED_LIFETIME_MS, &Files::at(&admin))
        .map_err(|error| {
            let directory = config.data_dir.display();
            CommandError::local(format!(
                "{error}. The node's user (65532 in the image) must be able to write to \
                 {directory}"
            ))
        })?;
    first_certificates::write_node(&authority, config.node_id.unwrap_or(1), &files)?;
    let admin = std::path::absolute(admin)?;
    Ok(output::line(format!(
        "This is a new cluster of one node. It only accepts clients with TLS and credentials. \
         The administrator's are in {admin}.\n\
         If the node runs in a container named NAME, use the command line in there:\n\n  docker \
         exec NAME cirrus put greeting hello\n\n\
         or copy the credentials, and connect to its port:\n\n  docker cp NAME:{admin} \
         cirrus-admin\n  CIRRUS_CREDENTIALS=cirrus-admin cirrus get greeting\n\n\
         This is only printed once.",
        admin = admin.display()
    ))?)
}

/// Creates the runtime for a node. For a single thread, there is a simpler runtime, which never has
/// to wake other threads or steal their work.
fn runtime(config: &ServerConfig) -> std::io::Result<Runtime> {
    let threads = match config.worker_threads {
        0 => worker_threads(processors()),
        threads => threads,
    };
    match threads {
        1 => idle_polling::runtime(Duration::from_micros(config.idle_poll_us)),
        threads => Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build(),
    }
}

async fn serve(config: ServerConfig, exit_with_parent: bool) -> Outcome {
    let mut signals = StopSignals::listen()?;
    let parent = exit_with_parent.then(parent_end).transpose()?;
    let stop = async move {
        match parent {
            None => signals.next().await,
            Some(parent) => tokio::select! {
                () = signals.next() => {}
                _ = parent => {}
            },
        }
    };
    let console: cirrus_server::ConsoleFiles = include!(concat!(env!("OUT_DIR"), "/console.rs"));
    cirrus_server::run(config, console, stop)
        .await
        .map_err(|error| CommandError::local(error.to_string()))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a receiver that is ready once standard input has ended. Standard input is a pipe from
/// the parent process, which never writes to it. It therefore ends when the parent does, however
/// that happens. The reader has its own thread outside the runtime, since a read that never returns
/// would keep the runtime from shutting down.
fn parent_end() -> std::io::Result<oneshot::Receiver<()>> {
    let (gone, parent) = oneshot::channel();
    std::thread::Builder::new()
        .name("parent-watch".to_owned())
        .spawn(move || {
            let mut rest = [0; 64];
            let mut stdin = std::io::stdin();
            while stdin.read(&mut rest).is_ok_and(|count| count > 0) {}
            // The receiver is gone if the process is already stopping.
            let _ = gone.send(());
        })?;
    Ok(parent)
}
