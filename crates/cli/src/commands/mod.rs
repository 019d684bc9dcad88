//! One module for each command, or for each family of commands.

mod backup;
mod cluster;
mod debug;
mod dev;
mod export;
mod export_pause;
mod health;
mod history;
pub(crate) mod import;
mod jobs;
mod keys;
mod kubernetes;
mod manual;
mod node_reports;
mod procedures;
mod projects;
mod recover;
mod security;
pub(crate) mod signals;
mod sql;
mod status;
mod top;
mod upgrade;
mod version;

use std::process::ExitCode;

use cirrus_client::v1::expire_request::Expiry;
use tokio::runtime::Builder;

use crate::arguments::{Cli, Command, Format, Global};
use crate::failure::Outcome;
use crate::server::Server;

/// Runs a command on a runtime with as many threads as the command needs.
pub(crate) fn run(cli: Cli, server: &'static dyn Server) -> Outcome {
    let Cli {
        mut global,
        command,
    } = cli;
    global.server = Some(server);

    match command {
        Command::Serve(arguments) => server.serve(&arguments, global.output),
        Command::Dev(arguments) => on_one_thread(dev::run(server, arguments, global.output)),
        Command::Cluster(command) => on_one_thread(cluster::run(&global, command)),
        Command::Upgrade(command) => on_one_thread(upgrade::run(&global, command)),
        Command::Status { watch, check } => on_one_thread(status::run(&global, watch, check)),
        Command::Top(arguments) => on_one_thread(top::run(&global, arguments)),
        Command::Health { address, live } => on_one_thread(health::run(&global, address, live)),
        Command::Kubernetes(command) => on_one_thread(kubernetes::run(server, &global, command)),
        Command::Backup(command) => on_one_thread(backup::run(&global, command)),
        Command::Restore(arguments) => on_one_thread(backup::restore::run(&global, arguments)),
        Command::Jobs(arguments) => on_one_thread(jobs::run(&global, arguments)),
        Command::History(arguments) => on_one_thread(history::run(&global, arguments)),
        Command::RestoreUser(arguments) => {
            on_one_thread(history::users::restore(&global, arguments))
        }
        Command::ForkUser(arguments) => on_one_thread(history::users::fork(&global, arguments)),
        Command::Debug(command) => on_one_thread(debug::run(&global, command)),
        Command::Doctor { directory } => server.doctor(&directory, global.output),
        Command::Recover {
            list_torn_since: Some(since_ms),
            ..
        } => on_one_thread(recover::list_torn(&global, since_ms)),
        Command::Recover {
            lost,
            accept_data_loss,
            list_torn_since: None,
        } => on_one_thread(recover::run(&global, lost, accept_data_loss)),
        Command::Watch(arguments) => on_one_thread(history::watch::run(&global, arguments)),
        Command::Export { user } => with_worker_thread(export::run(&global, user)),
        Command::Get(arguments) => on_one_thread(keys::get::run(&global, arguments)),
        Command::Put(arguments) => on_one_thread(keys::put::run(&global, arguments)),
        Command::Delete(arguments) => on_one_thread(keys::delete::run(&global, arguments)),
        Command::Incr(arguments) => on_one_thread(keys::increment::run(&global, arguments)),
        Command::Scan(arguments) => on_one_thread(keys::scan::run(&global, arguments)),
        Command::Count(range) => on_one_thread(keys::scan::count(&global, range)),
        Command::ListUsers => on_one_thread(keys::users::list(&global)),
        Command::DeleteUser { user, yes } => on_one_thread(keys::users::delete(&global, user, yes)),
        Command::GetMany { keys } => on_one_thread(keys::get::many(&global, keys)),
        Command::Expire { target, ttl } => {
            on_one_thread(keys::expiry::run(&global, target, Expiry::TtlMs(ttl)))
        }
        Command::Persist(target) => {
            on_one_thread(keys::expiry::run(&global, target, Expiry::Persist(true)))
        }
        Command::Import(command) => on_one_thread(import::run(&global, command)),
        Command::Project(command) => on_one_thread(projects::run(&global, command)),
        Command::Call(arguments) => on_one_thread(procedures::call::run(&global, arguments)),
        Command::Eval(arguments) => on_one_thread(procedures::call::eval(&global, arguments)),
        Command::Backfill(arguments) => {
            on_one_thread(procedures::backfill::run(&global, arguments))
        }
        Command::Test(arguments) => procedures::test::run(&global, &arguments),
        Command::Logs(arguments) => on_one_thread(procedures::logs::run(&global, arguments)),
        Command::Proc(command) => on_one_thread(procedures::run(&global, command)),
        Command::Sql(command) => on_one_thread(sql::run(&global, command)),
        Command::Security(command) => on_one_thread(security::run(&global, command)),
        Command::Bench(arguments) => bench(&global, arguments),
        Command::Config => manual::config(server),
        Command::Completions { shell } => manual::completions(shell),
        Command::ManPages { directory } => manual::pages(&directory),
        Command::Version => version::print(global.output),
    }
}

fn bench(global: &Global, arguments: cirrus_bench::BenchArgs) -> Outcome {
    let runtime = Builder::new_multi_thread().enable_all().build()?;
    let endpoints = global.target()?.endpoints.clone();
    let credentials = global.credentials()?;
    let as_json = global.output == Format::Json;

    let benchmark = cirrus_bench::run(arguments, endpoints, credentials, as_json);
    runtime.block_on(benchmark)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs a command whose tasks must go on while it waits for the reader of its output.
fn with_worker_thread(command: impl Future<Output = Outcome>) -> Outcome {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?
        .block_on(command)
}

/// Runs a command for which one thread is enough. Without further threads, it starts faster.
fn on_one_thread(command: impl Future<Output = Outcome>) -> Outcome {
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(command)
}
