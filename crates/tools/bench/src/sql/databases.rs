//! Generates the load on databases. All systems are measured by the same code, so that they do the
//! same work and are timed in the same way.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use cirrus_platform::cpu_clock;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::task::JoinHandle;

use super::address_book::{Write, Writes};
use crate::driver::ServerTime;
use crate::format::thousands;
use crate::load::{finish, pause_after, progress_line, watch};
use crate::recorder::{OperationError, Recorder, Window};

/// A system that holds databases, numbered from 0.
pub(crate) trait Databases: Clone + Send + Sync + 'static {
    /// Runs a client: as a task if it waits for a server, or on its own thread if SQLite runs in
    /// this process.
    fn spawn(&self, client: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()>;

    /// Creates the database with its rows. Returns false if it already existed.
    fn fill(&self, database: u32) -> impl Future<Output = Result<bool, OperationError>> + Send;

    /// Reads one row, and checks that it exists.
    fn read(
        &self,
        database: u32,
        id: u32,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Changes one row, durably.
    fn write(
        &self,
        database: u32,
        write: Write,
    ) -> impl Future<Output = Result<(), OperationError>> + Send;

    /// Returns the processor time that the servers have used so far, or `None` if there are no
    /// servers.
    fn processor_time(&self) -> impl Future<Output = Option<ServerTime>> + Send {
        async { None }
    }
}

/// How long it took to create the databases, and how many were new.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filled {
    pub(crate) took: Duration,
    /// Number of databases that did not exist before.
    pub(crate) created: u32,
}

/// Maximum number of attempts to create a database. The first attempts may fail, since a new
/// cluster may still be electing its leaders.
const FILL_ATTEMPTS: u32 = 50;

/// Creates the first `count` databases, `clients` of them at a time.
pub(crate) async fn fill<D: Databases>(
    databases: &D,
    title: &str,
    count: u32,
    clients: usize,
) -> anyhow::Result<Filled> {
    let next = Arc::new(AtomicU32::new(0));
    let created = Arc::new(AtomicU32::new(0));
    let done = Arc::new(AtomicU64::new(0));
    let failure = Arc::new(Mutex::new(None));
    let began = Instant::now();
    let workers: Vec<_> = (0..clients)
        .map(|_| {
            let own = databases.clone();
            let next = next.clone();
            let created = created.clone();
            let done = done.clone();
            let failure = failure.clone();
            databases.spawn(async move {
                loop {
                    let database = next.fetch_add(1, Relaxed);
                    if database >= count || failure.lock().is_some() {
                        return;
                    }
                    let mut attempt = 1;
                    let outcome = loop {
                        match own.fill(database).await {
                            Err(error) if attempt < FILL_ATTEMPTS => {
                                attempt += 1;
                                tokio::time::sleep(
                                    pause_after(&error).max(Duration::from_millis(50)),
                                )
                                .await;
                            }
                            outcome => break outcome,
                        }
                    };
                    match outcome {
                        Ok(new) => created.fetch_add(new.into(), Relaxed),
                        Err(error) => {
                            failure.lock().get_or_insert(error);
                            return;
                        }
                    };
                    done.fetch_add(1, Relaxed);
                }
            })
        })
        .collect();
    let progress = progress_line();
    let shown = async {
        loop {
            tokio::time::sleep(Duration::from_millis(250)).await;
            let done = done.load(Relaxed) as f64;
            let rate = done / began.elapsed().as_secs_f64();
            progress.set_message(format!(
                "{title} · {} of {} databases · {}/s",
                thousands(done),
                thousands(count.into()),
                thousands(rate)
            ));
            progress.tick();
        }
    };
    tokio::select! {
        ended = futures::future::try_join_all(workers) => ended.map(drop).context("a client of the load generator died")?,
        () = shown => {}
    }
    progress.finish_and_clear();
    if let Some(error) = failure.lock().take() {
        anyhow::bail!("{title}: {}: {}", error.kind, error.message);
    }
    Ok(Filled {
        took: began.elapsed(),
        created: created.load(Relaxed),
    })
}

/// Number of databases that are read repeatedly to measure reads of open databases.
const OPEN_DATABASES: u32 = 100;
/// How many times each of these databases is read before the measurement. Once is not enough, since
/// a system may keep a database open several times, for example once for each thread.
const OPENING_READS: u32 = 16;

/// Reads each database once, in random order and one at a time. Unless a database was used earlier,
/// the system must open it for this read.
pub(crate) async fn read_each_once<D: Databases>(
    databases: &D,
    title: &str,
    count: u32,
    rows: u32,
    length: Duration,
) -> anyhow::Result<Recorder> {
    let mut order: Vec<u32> = (0..count).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    read(databases, title, order.into_iter(), rows, length).await
}

/// Reads a few databases repeatedly, one at a time, so that all of them are open.
pub(crate) async fn read_open<D: Databases>(
    databases: &D,
    title: &str,
    count: u32,
    rows: u32,
    length: Duration,
) -> anyhow::Result<Recorder> {
    let few = OPEN_DATABASES.min(count);
    for _ in 0..OPENING_READS {
        let notes = read(databases, title, 0..few, rows, length).await?;
        anyhow::ensure!(notes.error_count() == 0, "{title}: {:?}", notes.errors());
    }
    read(databases, title, (0..few).cycle(), rows, length).await
}

async fn read<D: Databases>(
    databases: &D,
    title: &str,
    order: impl Iterator<Item = u32> + Send + 'static,
    rows: u32,
    length: Duration,
) -> anyhow::Result<Recorder> {
    let window = Window::after(Duration::ZERO, length);
    let notes = Arc::new(Mutex::new(Recorder::new()));
    let own = databases.clone();
    let noted = notes.clone();
    let mut client = databases.spawn(async move {
        for database in order {
            let began = Instant::now();
            if began >= window.end {
                return;
            }
            let outcome = own.read(database, 1 + database % rows).await;
            noted
                .lock()
                .note(&window, began, Instant::now(), outcome.as_ref().copied());
            if let Err(error) = outcome {
                tokio::time::sleep(pause_after(&error)).await;
            }
        }
    });
    let progress = progress_line();
    let all = [notes.clone()];
    tokio::select! {
        ended = &mut client => ended.context("a client of the load generator died")?,
        // When the measured time is over, wait for the last answer.
        () = watch(&progress, title, &all, window.end) => {
            let unanswered = finish(vec![client]).await?;
            anyhow::ensure!(unanswered == 0, "{title}: a read got no answer in time");
        }
    }
    progress.finish_and_clear();
    let notes = notes.lock().clone();
    Ok(notes)
}

/// The measurements of the writes.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) notes: Recorder,
    pub(crate) length: Duration,
    pub(crate) processor_time: Option<Duration>,
    pub(crate) server_time: Option<ServerTime>,
}

/// How the databases are written to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WritePlan {
    /// Number of databases that are written to, beginning with database 0.
    pub(crate) active: u32,
    pub(crate) rows: u32,
    pub(crate) clients: usize,
    pub(crate) warmup: Duration,
    pub(crate) length: Duration,
}

/// Runs clients that each change one row at a time, repeatedly.
pub(crate) async fn write<D: Databases>(
    databases: &D,
    title: &str,
    plan: WritePlan,
) -> anyhow::Result<Written> {
    let window = Window::after(plan.warmup, plan.length);
    let notes: Vec<_> = (0..plan.clients)
        .map(|_| Arc::new(Mutex::new(Recorder::new())))
        .collect();
    let clients = notes.iter().enumerate().map(|(number, notes)| {
        let own = databases.clone();
        let notes = notes.clone();
        databases.spawn(async move {
            let mut writes = Writes::new(plan.active, plan.rows, number);
            let mut began = Instant::now();
            while began < window.end {
                let (database, write) = writes.next();
                let outcome = own.write(database, write).await;
                let ended = Instant::now();
                notes
                    .lock()
                    .note(&window, began, ended, outcome.as_ref().copied());
                if let Err(error) = outcome {
                    tokio::time::sleep(pause_after(&error)).await;
                }
                began = Instant::now();
            }
        })
    });
    let clients = clients.collect();
    let progress = progress_line();
    watch(
        &progress,
        &format!("{title} · warming up"),
        &notes,
        window.start,
    )
    .await;
    let own_before = cpu_clock::process_time();
    let servers_before = databases.processor_time().await;
    watch(&progress, title, &notes, window.end).await;
    let processor_time = Some(cpu_clock::process_time() - own_before);
    let servers_after = databases.processor_time().await;
    let server_time = servers_after
        .zip(servers_before)
        .and_then(|(after, before)| after.since(before));
    let unanswered = finish(clients).await?;
    progress.finish_and_clear();
    let mut merged = Recorder::new();
    for own in &notes {
        merged.merge(&own.lock());
    }
    for _ in 0..unanswered {
        merged.note_error(&OperationError::new(
            "NO_ANSWER",
            "a client got no answer in time",
        ));
    }
    Ok(Written {
        notes: merged,
        length: plan.length,
        processor_time,
        server_time,
    })
}
