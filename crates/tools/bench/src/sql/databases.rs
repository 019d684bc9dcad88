//! Generates the load on databases. All systems are measured by the same code, so that they do the
//! same work and are timed in the same way.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::task::JoinHandle;

use super::address_book::{Write, Writes};
use crate::arguments::SqlArgs;
use crate::driver::ServerTime;
use crate::format::thousands;
use crate::load::{Measurement, finish, pause_after, progress_line, show_progress};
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

/// The progress of [`fill`], which its clients share.
#[derive(Default)]
struct FillState {
    /// The first database that no client has begun.
    next: AtomicU32,
    /// Number of databases that did not exist before.
    created: AtomicU32,
    /// Number of databases that are filled, whether they are new or not.
    done: AtomicU64,
    /// The first error with which a client gave up. It stops the other clients, too.
    failure: Mutex<Option<OperationError>>,
}

/// Creates all databases. Each client creates one at a time.
pub(crate) async fn fill<D: Databases>(
    databases: &D,
    title: &str,
    args: &SqlArgs,
) -> anyhow::Result<Filled> {
    let count = args.databases;
    let state = Arc::new(FillState::default());
    let began = Instant::now();
    let mut workers = Vec::with_capacity(args.clients);
    for _ in 0..args.clients {
        let client = fill_remaining(databases.clone(), count, Arc::clone(&state));
        workers.push(databases.spawn(client));
    }

    let progress = progress_line();
    let shown = async {
        loop {
            tokio::time::sleep(Duration::from_millis(250)).await;
            let done = state.done.load(Relaxed) as f64;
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
        ended = futures::future::try_join_all(workers) => {
            ended.context("a client of the benchmark panicked; report this as a bug")?;
        }
        () = shown => {}
    }
    progress.finish_and_clear();

    if let Some(error) = state.failure.lock().take() {
        anyhow::bail!("{title}: {}: {}", error.kind, error.message);
    }
    Ok(Filled {
        took: began.elapsed(),
        created: state.created.load(Relaxed),
    })
}

/// One client of [`fill`]: fills databases in turn, until none is left or a client fails.
async fn fill_remaining<D: Databases>(databases: D, count: u32, state: Arc<FillState>) {
    loop {
        let database = state.next.fetch_add(1, Relaxed);
        if database >= count || state.failure.lock().is_some() {
            return;
        }

        match fill_with_retries(&databases, database).await {
            Ok(is_new) => {
                state.created.fetch_add(u32::from(is_new), Relaxed);
                state.done.fetch_add(1, Relaxed);
            }
            Err(error) => {
                state.failure.lock().get_or_insert(error);
                return;
            }
        }
    }
}

/// Like [`Databases::fill`], with up to [`FILL_ATTEMPTS`] attempts.
async fn fill_with_retries<D: Databases>(
    databases: &D,
    database: u32,
) -> Result<bool, OperationError> {
    let mut attempt = 1;
    loop {
        match databases.fill(database).await {
            Err(error) if attempt < FILL_ATTEMPTS => {
                attempt += 1;
                tokio::time::sleep(pause_after(&error).max(Duration::from_millis(50))).await;
            }
            outcome => return outcome,
        }
    }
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
    args: &SqlArgs,
) -> anyhow::Result<Recorder> {
    let mut order: Vec<u32> = (0..args.databases).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    read(databases, title, order.into_iter(), args).await
}

/// Reads a few databases repeatedly, one at a time, so that all of them are open.
pub(crate) async fn read_open<D: Databases>(
    databases: &D,
    title: &str,
    args: &SqlArgs,
) -> anyhow::Result<Recorder> {
    let few = OPEN_DATABASES.min(args.databases);
    for _ in 0..OPENING_READS {
        let notes = read(databases, title, 0..few, args).await?;
        anyhow::ensure!(notes.error_count() == 0, "{title}: {:?}", notes.errors());
    }
    read(databases, title, (0..few).cycle(), args).await
}

/// Reads one row of each database in `order`, one at a time, until the order or the time ends.
async fn read<D: Databases>(
    databases: &D,
    title: &str,
    order: impl Iterator<Item = u32> + Send + 'static,
    args: &SqlArgs,
) -> anyhow::Result<Recorder> {
    let window = Window::after(Duration::ZERO, Duration::from_secs_f64(args.seconds));
    let notes = Arc::new(Mutex::new(Recorder::new()));

    let rows = args.rows;
    let client_databases = databases.clone();
    let client_notes = notes.clone();
    let mut client = databases.spawn(async move {
        for database in order {
            let began = Instant::now();
            if began >= window.end {
                return;
            }
            // Rows have the ids from 1 to `rows`.
            let id = 1 + database % rows;
            let outcome = client_databases.read(database, id).await;
            client_notes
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
        ended = &mut client => {
            ended.context("a client of the benchmark panicked; report this as a bug")?
        }
        // When the measured time is over, wait for the last answer.
        () = show_progress(&progress, title, &all, window.end) => {
            let unanswered = finish(vec![client]).await?;
            anyhow::ensure!(unanswered == 0, "{title}: a read got no answer in time");
        }
    }
    progress.finish_and_clear();
    let notes = notes.lock().clone();
    Ok(notes)
}

/// Runs clients that each change one row at a time, repeatedly, in the first `active` databases.
pub(crate) async fn write<D: Databases>(
    databases: &D,
    title: &str,
    active: u32,
    args: &SqlArgs,
) -> anyhow::Result<Measurement> {
    let warmup = Duration::from_secs_f64(args.warmup_seconds);
    let window = Window::after(warmup, Duration::from_secs_f64(args.seconds));
    let mut notes = Vec::with_capacity(args.clients);
    let mut clients = Vec::with_capacity(args.clients);
    for number in 0..args.clients {
        let recorder = Arc::new(Mutex::new(Recorder::new()));
        notes.push(Arc::clone(&recorder));
        let writes = Writes::new(active, args.rows, number);
        let client = write_one_by_one(databases.clone(), writes, window, recorder);
        clients.push(databases.spawn(client));
    }

    let progress = progress_line();
    let servers = || databases.processor_time();
    let mut measurement = Measurement::observe(&progress, title, &notes, window, servers).await;
    let no_answer = "a client got no answer in time";
    measurement.add_clients(clients, &notes, no_answer).await?;
    progress.finish_and_clear();
    Ok(measurement)
}

/// One client of [`write()`]: changes one row after the other, until the measured time is over.
async fn write_one_by_one<D: Databases>(
    databases: D,
    mut writes: Writes,
    window: Window,
    recorder: Arc<Mutex<Recorder>>,
) {
    let mut began = Instant::now();
    while began < window.end {
        let (database, write) = writes.next();
        let outcome = databases.write(database, write).await;
        let ended = Instant::now();
        recorder
            .lock()
            .note(&window, began, ended, outcome.as_ref().copied());

        if let Err(error) = outcome {
            tokio::time::sleep(pause_after(&error)).await;
        }
        began = Instant::now();
    }
}
