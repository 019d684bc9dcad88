//! `cirrus serve`: runs a node.

use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cirrus_cli::first_certificates::{self, ADMIN_DIRECTORY, UNATTENDED_LIFETIME_MS};
use cirrus_cli::{
    CommandError, EXIT_ERROR, Format, Outcome, ServeArgs, StopSignals, output, worker_threads,
};
use cirrus_proto::feature_level;
use cirrus_server::{Flags, LogGuard, ServerConfig};
use cirrus_tls::Files;
use futures::{StreamExt as _, stream};
use nix::libc::EXIT_SUCCESS;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::idle_polling;

/// How long a node that has failed waits for standard error to take the reason.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that has stopped may take to close its files. That waits for all flushes that
/// the stop has given up on. Ending without them loses nothing, since the log has all effects.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stop may take after its pause. The time limits of its steps add up to
/// less, but they cannot end a step that blocks the runtime's only thread.
const STOP_TIMEOUT: Duration = Duration::from_secs(50);
/// How long the log gets to say that a stop has exceeded that.
const LAST_LINE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn run(arguments: &ServeArgs, format: Format) -> Outcome {
    let config = config(arguments)?;
    if arguments.check {
        return check(&config, format);
    }
    if arguments.auto_tls && !config.insecure {
        create_certificates(&config)?;
    }

    let _log = LogGuard::install();
    let runtime = runtime(&config)?;
    let outcome = runtime.block_on(serve(config, arguments.exit_with_parent));

    // Dropping the runtime waits for all blocking work, and closes the storage.
    if outcome.is_ok() {
        exit_after(CLOSE_TIMEOUT, EXIT_SUCCESS);
    }
    drop(runtime);

    if outcome.is_err() {
        exit_after(REPORT_TIMEOUT, EXIT_ERROR.into());
    }
    outcome
}

fn check(config: &ServerConfig, format: Format) -> Outcome {
    let settings = cirrus_server::check(config).map_err(|error| error.to_string())?;

    let object = json!(settings);
    output::conclude(format, "The configuration is valid.", &object)
}

/// Ends the process with this status after a time, unless it has ended by then.
#[allow(unsafe_code)]
fn exit_after(timeout: Duration, status: i32) {
    // Without this thread, the process only ends later.
    let _ = std::thread::Builder::new().spawn(move || {
        std::thread::sleep(timeout);

        // An ordinary exit would run RocksDB's static destructors, which wait for its threads.
        // SAFETY: the call takes no pointer, and no code of this process runs after it.
        unsafe { nix::libc::_exit(status) }
    });
}

/// From now on, the process has `timeout` to exit or to restart, and then ends with an error.
fn give_up_stop_after(timeout: Duration) {
    // Without this thread, the process only ends later.
    let _ = std::thread::Builder::new().spawn(move || {
        std::thread::sleep(timeout);
        exit_after(LAST_LINE_TIMEOUT, EXIT_ERROR.into());
        tracing::error!(
            "graceful shutdown did not finish within {} s; exiting",
            timeout.as_secs()
        );
    });
}

/// Returns the node's configuration, from the configuration file, the environment variables and the
/// flags.
fn config(arguments: &ServeArgs) -> Result<ServerConfig, CommandError> {
    // A switch that is not given becomes `None`, so that it overrides no other source.
    let flags = Flags {
        node_id: arguments.node_id,
        listen: arguments.listen.clone(),
        http_listen: arguments.http_listen.clone(),
        advertise: arguments.advertise.clone(),
        data_dir: arguments.data_dir.clone(),
        join: arguments.join.clone(),
        expect: arguments.expect,
        tls_dir: arguments.tls_dir.clone(),
        key_dir: arguments.key_dir.clone(),
        invitation: arguments.invitation.clone(),
        insecure: arguments.insecure.then_some(true),
        shards: arguments.shards,
        zone: arguments.zone.clone(),
        memory_mib: arguments.memory_mib,
        worker_threads: arguments.worker_threads,
    };
    let mut config = ServerConfig::load(arguments.config.as_deref(), &flags)
        .map_err(|error| error.to_string())?;

    if arguments.found_unfinalized {
        config.founding_level = feature_level::MIN;
    }
    Ok(config)
}

/// Gives a new cluster of one node its certificates, and says how to connect. Prints no secret,
/// since logs are kept in other places.
fn create_certificates(config: &ServerConfig) -> Result<(), CommandError> {
    let files = config.tls_files();
    let is_set_up =
        files.has_certificate() || cirrus_server::directory_owner(&config.data_dir)?.is_some();
    if is_set_up {
        return Ok(());
    }
    if !config.join.is_empty() {
        return Err(CommandError::local(
            "--auto-tls is only for single-node clusters, but `join` is set; create certificates \
             with `cirrus cert init` instead",
        ));
    }

    let authority = first_certificates::new_authority(None)?;
    let admin = config.data_dir.join(ADMIN_DIRECTORY);
    first_certificates::write_administrator(&authority, UNATTENDED_LIFETIME_MS, &Files::at(&admin))
        .map_err(|error| {
            let directory = config.data_dir.display();
            CommandError::local(format!(
                "{error}. The node's operating system user (65532 in the container image) must be \
                 able to write to {directory}"
            ))
        })?;
    // The node's certificate comes last, since the next start takes it to mean that all is set up.
    first_certificates::write_node(&authority, config.node_id.unwrap_or(1), &files)?;

    output::line(how_to_connect(&std::path::absolute(admin)?))?;
    Ok(())
}

fn how_to_connect(admin_directory: &Path) -> String {
    format!(
        "This is a new cluster of one node. It only accepts clients with TLS and credentials. \
         The administrator's are in {admin}.\n\
         If the node runs in a container named NAME, use the command line in there:\n\n  docker \
         exec NAME cirrus put greeting hello\n\n\
         or copy the credentials, and connect to its port:\n\n  docker cp NAME:{admin} \
         cirrus-admin\n  CIRRUS_CREDENTIALS=cirrus-admin cirrus get greeting\n\n\
         This is only printed once.",
        admin = admin_directory.display()
    )
}

/// Creates the runtime for a node. For a single thread, there is a simpler runtime, which never has
/// to wake other threads or steal their work.
fn runtime(config: &ServerConfig) -> std::io::Result<Runtime> {
    let threads = match config.worker_threads {
        // The setting 0 leaves the choice to the node.
        0 => worker_threads(cirrus_platform::processors()),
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
    let signals = stream::unfold(StopSignals::listen()?, |mut signals| async move {
        signals.next().await;
        Some(((), signals))
    });
    let parent_ended = if exit_with_parent {
        Some(parent_end()?)
    } else {
        None
    };
    // The end of the requests stops the node without a pause, as a parent's end should.
    let stop_requests = match parent_ended {
        None => signals.boxed(),
        Some(parent_ended) => signals.take_until(parent_ended).boxed(),
    };
    let stop_timeout = Duration::from_millis(config.stop_pause_ms).saturating_add(STOP_TIMEOUT);
    let on_stop = || give_up_stop_after(stop_timeout);

    // The build script generates the list of the console's files.
    let console: cirrus_server::ConsoleFiles = include!(concat!(env!("OUT_DIR"), "/console.rs"));
    cirrus_server::run(config, console, stop_requests, on_stop)
        .await
        .map_err(|error| error.to_string())?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a receiver that is ready once standard input has ended. Standard input is a pipe from
/// the parent process, which never writes to it. It therefore ends when the parent does, however
/// that happens. The reader has its own thread outside the runtime, since a read that never returns
/// would keep the runtime from shutting down.
fn parent_end() -> std::io::Result<oneshot::Receiver<()>> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new()
        .name("parent-watch".to_owned())
        .spawn(move || {
            let mut discarded = [0; 64];
            let mut stdin = std::io::stdin();
            while stdin.read(&mut discarded).is_ok_and(|count| count > 0) {}
            // The receiver is gone if the process is already stopping.
            let _ = sender.send(());
        })?;
    Ok(receiver)
}
