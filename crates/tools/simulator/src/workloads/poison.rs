//! Sends poison: code that counts as crashed, so that its node quarantines it and restarts.
//! `world/backstop.rs` checks the nodes.

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use cirrus_client::{Client, ClientError, Consistency};
use cirrus_quarantine::{Cause, Code, Suspect};
use cirrus_tests::wait::eventually;
use tokio::task::{JoinHandle, spawn_local};

use super::Site;

/// All poison is for one user. With more, the quarantine would widen to their caller, whom the
/// other workloads share.
pub(crate) const USER: &str = "mallory";
pub(crate) const DBNAME: &str = "poison";
pub(crate) const QUERY: &str = "SELECT 'poison'";
pub(crate) const STALLING_QUERY: &str = "SELECT 'stall'";
pub(crate) const SCRIPT: &str = "return 666";
const SCRIPT_SHA1: &str = "c349a436bd639369c62c971941fc5f7a80626ee6";
const PROCEDURE_PREFIX: &str = "poison.crash";
const LIBRARY: &str = include_str!("poison.lua");
const PAUSE_MAX_MS: u64 = 25_000;

fn cause_of_abort(suspect: &Suspect<'_>) -> Option<Cause> {
    match suspect.code {
        Code::Sql([statement]) if statement.sql == STALLING_QUERY => Some(Cause::Stall),
        _ if is_poison(suspect) => Some(Cause::Fault { signal: "SIGSEGV" }),
        _ => None,
    }
}

fn is_poison(suspect: &Suspect<'_>) -> bool {
    match suspect.code {
        Code::Call(request) => request.procedure.starts_with(PROCEDURE_PREFIX),
        Code::Handler(procedure) => procedure.starts_with(PROCEDURE_PREFIX),
        Code::Sql(statements) => statements.iter().any(|statement| statement.sql == QUERY),
        Code::Script(digest) => digest == SCRIPT_SHA1.as_bytes(),
        Code::Upgrade(_) | Code::Definition(_) => false,
    }
}

/// Plants the fault in all nodes, and creates the library and the database.
pub(crate) async fn prepare(client: &Client) -> Result<()> {
    cirrus_quarantine::simulate_faults(cause_of_abort);
    eventually("the poison is prepared", async || {
        client.admin().upload_library("poison", LIBRARY).await?;
        client
            .database(USER, DBNAME)
            .execute("CREATE TABLE IF NOT EXISTS doses (id)", ())
            .await?;
        Ok(())
    })
    .await
}

pub(crate) async fn call(client: &Client) -> Result<(), ClientError> {
    client
        .call("poison.crash_in_call", USER, ())
        .await
        .map(drop)
}

pub(crate) async fn query(client: &Client) -> Result<(), ClientError> {
    client
        .database(USER, DBNAME)
        .query(QUERY, ())
        .await
        .map(drop)
}

pub(super) async fn start(client: &Client, site: &Site) -> Result<JoinHandle<Result<()>>> {
    prepare(client).await?;
    Ok(spawn_local(run(client.clone(), site.clone())))
}

/// Sends poison up to twice, and checks that each such request fails. Uses no timer or schedule:
/// these would outlast the faults, and would also crash the clusters into which backups are
/// restored.
async fn run(client: Client, site: Site) -> Result<()> {
    let progress = &site.progress;
    for _ in 0..rand::random_range(1..=2) {
        if !site.goes_on(PAUSE_MAX_MS).await || progress.is_poison_forbidden.load(Ordering::Relaxed)
        {
            break;
        }

        progress.is_poison_under_way.store(true, Ordering::Relaxed);
        let answer = match rand::random_range(0..3) {
            0 => call(&client).await,
            1 => query(&client).await,
            _ => query(&client.with_consistency(Consistency::Stale)).await,
        };
        progress.is_poison_under_way.store(false, Ordering::Relaxed);

        // During a fault, it may fail for any reason.
        tracing::info!(?answer, "poison was sent");
        ensure!(answer.is_err(), "poison has run without supervision");
    }
    Ok(())
}
