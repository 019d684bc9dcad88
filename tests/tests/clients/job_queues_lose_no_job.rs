//! BullMQ, RQ and Celery, as unchanged packages, each work off many jobs while leaders are killed,
//! and no job is lost whose enqueue was acknowledged.
//!
//! The clients' node is never the one that is killed. So this covers the commands that are under
//! way when the leader dies, and all that the leader had acknowledged. It does not cover a broken
//! connection or a worker that dies. What happens then depends on the library: with any server,
//! Celery loses a job if the reply to its BRPOP does not arrive. Nor does it cover workers that
//! wait at an empty queue. A job may run twice, as the libraries allow.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::PATIENCE;
use cirrus_tests::{node_js, python};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{ChildStdout, Command};

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/job_queues");

/// Python's queues take more than a minute of processor time for 10,000 jobs.
fn python_jobs() -> usize {
    cirrus_tests::tier::size(500, 10_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bullmq_runs_every_acknowledged_job_while_leaders_are_killed() -> TestResult {
    node_js::install_modules(Path::new(PROGRAMS)).await?;
    runs_every_acknowledged_job(
        Path::new("node"),
        "bullmq_jobs.js",
        cirrus_tests::tier::size(2000, 10_000),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rq_runs_every_acknowledged_job_while_leaders_are_killed() -> TestResult {
    runs_every_acknowledged_job(
        &python::with_job_queues().await?,
        "rq_jobs.py",
        python_jobs(),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn celery_runs_every_acknowledged_job_while_leaders_are_killed() -> TestResult {
    runs_every_acknowledged_job(
        &python::with_job_queues().await?,
        "celery_jobs.py",
        python_jobs(),
    )
    .await
}

async fn runs_every_acknowledged_job(interpreter: &Path, program: &str, jobs: usize) -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..Default::default()
    })
    .await?;
    // The lead returns to this node after each restart, so the clients can stay on another.
    cluster.wait_spread().await?;
    let leader = cluster.leader_of("{db0}").await?;
    let address = cluster.redis_address(leader % 3 + 1)?.to_string();
    let command = |arguments: &[&str]| {
        let mut command = Command::new(interpreter);
        python::keep_bytecode(&mut command);
        command
            .arg(Path::new(PROGRAMS).join(program))
            .arg(&address)
            .args(arguments);
        command
    };
    let enqueue = command(&["enqueue", &jobs.to_string()]);
    let work = command(&["work"]);
    let acknowledged = run_through_kills(&mut cluster, leader, enqueue, jobs, &[jobs * 2 / 5])
        .await
        .context("enqueueing")?;
    let ran = run_through_kills(&mut cluster, leader, work, jobs, &[jobs / 5, jobs * 3 / 5])
        .await
        .context("working")?;
    let lost: Vec<&String> = acknowledged.difference(&ran).collect();
    assert!(lost.is_empty(), "these jobs never ran: {lost:?}");
    Ok(())
}

/// Runs a program until it has printed the ids of all jobs, and returns them. Kills the leader
/// whenever their number reaches one of `kills`. Each byte of the program's input permits one job
/// (see `pacing.py`).
async fn run_through_kills(
    cluster: &mut TestCluster,
    leader: u64,
    mut command: Command,
    jobs: usize,
    kills: &[usize],
) -> Result<BTreeSet<String>> {
    let mut program = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut permits = program.stdin.take().context("its input")?;
    let mut lines = BufReader::new(program.stdout.take().context("its output")?).lines();
    let mut ids = BTreeSet::new();
    let mut permitted = 0;
    // A program may go this far beyond the point of a kill. So it is busy during each kill, but
    // cannot finish before the next.
    let leeway = jobs / 5;
    for &kill_at in kills {
        cluster.wait_spread().await?;
        permits
            .write_all(&vec![b'.'; kill_at + leeway - permitted])
            .await?;
        permitted = kill_at + leeway;
        read_ids(&mut lines, &mut ids, kill_at).await?;
        // This returns at once, unless a busy machine has caused an election in the meantime.
        cluster.wait_spread().await?;
        cluster.kill9(leader).await?;
        // The other two nodes must carry on by themselves.
        read_ids(&mut lines, &mut ids, kill_at + leeway / 2).await?;
        cluster.restart(leader).await?;
    }
    drop(permits);
    read_ids(&mut lines, &mut ids, jobs).await?;
    Ok(ids)
}

/// Reads until there are `count` different ids. A lost job shows here, as an id that never comes.
async fn read_ids(
    lines: &mut Lines<BufReader<ChildStdout>>,
    ids: &mut BTreeSet<String>,
    count: usize,
) -> Result<()> {
    while ids.len() < count {
        let line = tokio::time::timeout(PATIENCE, lines.next_line())
            .await
            .with_context(|| {
                let missing = (0..count)
                    .map(|number| format!("job-{number}"))
                    .filter(|id| !ids.contains(id));
                format!(
                    "no progress after {} jobs; the first missing: {:?}",
                    ids.len(),
                    Vec::from_iter(missing.take(20))
                )
            })??;
        let id = line.with_context(|| format!("the program ended after {} jobs", ids.len()))?;
        ensure!(id.starts_with("job-"), "the program printed {id:?}");
        ids.insert(id);
    }
    Ok(())
}
