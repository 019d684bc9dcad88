//! The closed loop: for a measured time, each client sends a request, waits for the answer, records
//! it, and repeats.

use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use cirrus_platform::cpu_clock;
use cirrus_proto::counted;
use futures::{StreamExt as _, TryStreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::arguments::{KvArgs, Mode};
use crate::driver::cirrus::CirrusDriver;
use crate::driver::cirrus::pipeline::Pipeline;
use crate::driver::{Answer, Driver, ServerTime, Session, perform};
use crate::format;
use crate::recorder::{OperationError, Recorder, Window};
use crate::workload::{KeySpace, Operation, Request, RequestSource, ValuePool};

/// What to measure. It is the same for every target.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    operation: Operation,
    get_percent: u8,
    clients: usize,
    warmup: Duration,
    length: Duration,
    keys: KeySpace,
    values: ValuePool,
    /// Whether all keys must be stored first.
    stores_keys: bool,
    /// How long to wait for the target to become ready.
    pub(crate) patience: Duration,
}

impl Plan {
    pub(crate) fn new(args: &KvArgs) -> anyhow::Result<Plan> {
        anyhow::ensure!(args.seconds > 0.0, "--seconds must be above 0");
        anyhow::ensure!(
            args.operation != Operation::Transfer || args.keys >= 2,
            "--keys must be at least 2 for --op transfer, not {}",
            args.keys
        );
        anyhow::ensure!(
            args.operation != Operation::Watch || !args.separate_connections,
            "--separate-connections: the watchers of --op watch always share their connections"
        );
        Ok(Plan {
            operation: args.operation,
            get_percent: args.get_percent,
            clients: args.clients,
            warmup: Duration::from_secs_f64(args.warmup_seconds),
            length: Duration::from_secs_f64(args.seconds),
            keys: KeySpace::new(args.operation, args.keys),
            values: ValuePool::new(args.value_bytes),
            stores_keys: args.operation.reads_values() && !args.skip_load,
            patience: Duration::from_secs_f64(args.connect_seconds),
        })
    }

    pub(crate) fn source(&self, client: usize) -> RequestSource {
        RequestSource::new(
            self.operation,
            self.get_percent,
            self.keys,
            self.values.clone(),
            (client, self.clients),
        )
    }
}

/// The measurements of a run.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) notes: Recorder,
    pub(crate) length: Duration,
    /// Processor time that this process used during the measurement.
    pub(crate) processor_time: Option<Duration>,
    /// Processor time that the servers used during the measurement.
    pub(crate) server_time: Option<ServerTime>,
}

/// Runs clients with one request in flight each.
pub(crate) async fn run<D: Driver>(driver: &D, plan: &Plan) -> anyhow::Result<Measurement> {
    prepare(driver, plan).await?;
    let sessions = sessions(driver, plan.clients).await?;
    drive(driver, plan, sessions, ask_one_by_one).await
}

/// Runs clients with `in_flight` requests each, over streams.
pub(crate) async fn run_pipelined(
    driver: &CirrusDriver,
    plan: &Plan,
    in_flight: usize,
) -> anyhow::Result<Measurement> {
    prepare(driver, plan).await?;
    let sessions = (0..plan.clients)
        .map(|client| driver.pipeline(client, in_flight))
        .collect();
    drive(driver, plan, sessions, move |session, work| {
        ask_by_window(session, work, in_flight)
    })
    .await
}

/// Runs any operation on Cirrus, beside the idle watchers and live queries that the arguments ask
/// for.
pub(crate) async fn run_on_cirrus(
    driver: &CirrusDriver,
    plan: &Plan,
    args: &KvArgs,
) -> anyhow::Result<Measurement> {
    // A pipeline stores the keys faster than `prepare` would, so that step is turned off below.
    if plan.stores_keys {
        store_pipelined(driver, plan).await.context(STORING)?;
    }
    let plan = &Plan {
        stores_keys: false,
        ..plan.clone()
    };

    let idle = driver.idle_watchers(args.idle_watchers).await?;
    let live = driver.idle_live_queries(args.idle_live_queries).await?;
    let mut measurement = match args.mode {
        Mode::Unary if plan.operation == Operation::Watch => {
            let (_key, value) = plan.source(0).put_of(0);
            driver
                .measure_watchers(plan.clients, value, plan.warmup, plan.length)
                .await?
        }
        Mode::Unary => run(driver, plan).await?,
        Mode::Pipeline => run_pipelined(driver, plan, args.window).await?,
    };
    idle.note_errors(&mut measurement.notes);
    live.note_errors(&mut measurement.notes);
    Ok(measurement)
}

const STORING: &str = "storing the keys that will be read";

/// Prepares the target for the operation, and stores the keys that it reads.
pub(crate) async fn prepare<D: Driver>(driver: &D, plan: &Plan) -> anyhow::Result<()> {
    driver
        .prepare(plan.operation)
        .await
        .context("preparing the target")?;
    if plan.stores_keys {
        store_all(driver, plan).await.context(STORING)?;
    }
    Ok(())
}

/// Number of clients that connect at the same time.
pub(crate) const CONNECTS_AT_ONCE: usize = 64;

async fn sessions<D: Driver>(driver: &D, count: usize) -> anyhow::Result<Vec<D::Session>> {
    futures::stream::iter(0..count)
        .map(|client| driver.session(client))
        .buffered(CONNECTS_AT_ONCE)
        .try_collect()
        .await
        .context("connecting the clients")
}

/// How many clients store the keys: enough to benefit from group commit, even if fewer clients are
/// measured afterwards.
const STORING_SESSIONS: usize = 64;
/// Maximum number of attempts to store a key that is read later. The first attempts may fail, since
/// a new target may still be electing its leaders.
const STORE_ATTEMPTS: u32 = 50;

/// Stores a value for every key, with several sessions at once.
async fn store_all<D: Driver>(driver: &D, plan: &Plan) -> anyhow::Result<()> {
    let progress = progress_line();
    progress.set_message(format!(
        "storing {} keys",
        format::thousands(plan.keys.count() as f64)
    ));

    let mut stores = Vec::new();
    let sessions = sessions(driver, STORING_SESSIONS).await?;
    for (number, session) in sessions.into_iter().enumerate() {
        stores.push(store_share(session, plan, number));
    }
    let outcome = futures::future::try_join_all(stores).await.map(drop);
    progress.finish_and_clear();
    outcome
}

/// Stores the keys that fall to the storing session with this number.
async fn store_share<S: Session>(mut session: S, plan: &Plan, number: usize) -> anyhow::Result<()> {
    let mut source = plan.source(number);
    for index in (number as u64..plan.keys.count()).step_by(STORING_SESSIONS) {
        let (key, value) = source.put_of(index);
        let mut attempt = 1;
        while let Err(error) = session.put(key.clone(), value.clone()).await {
            if attempt == STORE_ATTEMPTS {
                anyhow::bail!("{}: {}", error.kind, error.message);
            }
            attempt += 1;
            tokio::time::sleep(pause_after(&error).max(Duration::from_millis(50))).await;
        }
    }
    Ok(())
}

/// The puts in flight while a pipeline stores the keys have up to this many bytes, or are this
/// many.
const STORING_BYTES: usize = 4 << 20;
const STORING_WINDOW_MAX: usize = 2048;

/// Like [`store_all`], but quick enough for millions of keys.
async fn store_pipelined(driver: &CirrusDriver, plan: &Plan) -> anyhow::Result<()> {
    // Adding one avoids a division by zero if the values are empty.
    let window = (STORING_BYTES / (plan.values.value_bytes() + 1)).clamp(1, STORING_WINDOW_MAX);
    let progress = progress_line();
    let mut source = plan.source(0);
    let mut pipeline = driver.pipeline(0, window);
    let mut puts = (0..plan.keys.count())
        .map(|nth| source.put_of(nth))
        .map(|(key, value)| Request::Put { key, value });

    // A put stays here, under its id, until it has succeeded, since it may have to be sent again.
    let mut in_flight: Vec<Request> = puts.by_ref().take(window).collect();
    for (id, put) in in_flight.iter().enumerate() {
        pipeline.submit(id, put.clone());
    }

    let mut stored = 0;
    let mut last_stored_at = Instant::now();
    while stored < plan.keys.count() {
        match pipeline.completion().await {
            (id, Ok(_)) => {
                stored += 1;
                last_stored_at = Instant::now();
                if let Some(put) = puts.next() {
                    in_flight[id] = put.clone();
                    pipeline.submit(id, put);
                }
                // Show the progress after the first key, and then after every 10,000.
                if stored % 10_000 == 1 {
                    let done = format::thousands(stored as f64);
                    let all = format::thousands(plan.keys.count() as f64);
                    progress.set_message(format!("storing {done} of {all} keys"));
                }
            }
            (id, Err(error)) => {
                anyhow::ensure!(
                    last_stored_at.elapsed() < plan.patience,
                    "{}: {}",
                    error.kind,
                    error.message
                );
                tokio::time::sleep(pause_after(&error).min(Duration::from_millis(1))).await;
                pipeline.submit(id, in_flight[id].clone());
            }
        }
    }
    progress.finish_and_clear();
    Ok(())
}

/// The state of one client.
struct Work {
    source: RequestSource,
    value_bytes: usize,
    window: Window,
    notes: Arc<Mutex<Recorder>>,
}

/// Runs a client with one request in flight, until the measured time is over.
async fn ask_one_by_one<S: Session>(mut session: S, mut work: Work) {
    let mut began = Instant::now();
    while began < work.window.end {
        let outcome = perform(&mut session, work.source.next_request(), work.value_bytes).await;
        let ended = Instant::now();
        work.notes
            .lock()
            .note(&work.window, began, ended, outcome.as_ref().copied());
        began = match outcome {
            Ok(()) => ended,
            Err(error) => {
                tokio::time::sleep(pause_after(&error)).await;
                Instant::now()
            }
        };
    }
}

/// Runs a client with `in_flight` requests in flight. Each answer frees its id for the next
/// request, until the measured time is over.
async fn ask_by_window(mut session: Pipeline, mut work: Work, in_flight: usize) {
    let mut began = Vec::with_capacity(in_flight);
    for id in 0..in_flight {
        began.push(Instant::now());
        session.submit(id, work.source.next_request());
    }

    let mut waiting = in_flight;
    let mut failed_in_a_row = 0;
    while waiting > 0 {
        let (id, outcome) = session.completion().await;
        let outcome = outcome.and_then(|answer: Answer| answer.check(work.value_bytes));
        let ended = Instant::now();
        work.notes
            .lock()
            .note(&work.window, began[id], ended, outcome.as_ref().copied());
        if ended >= work.window.end {
            waiting -= 1;
            continue;
        }

        began[id] = ended;
        match outcome {
            Ok(()) => failed_in_a_row = 0,
            Err(error) => {
                // Pause only after a whole window of refused requests, so that a single one does
                // not delay the others.
                failed_in_a_row += 1;
                if failed_in_a_row >= in_flight {
                    failed_in_a_row = 0;
                    tokio::time::sleep(pause_after(&error)).await;
                    began[id] = Instant::now();
                }
            }
        }
        session.submit(id, work.source.next_request());
    }
}

/// Returns how long a client waits after an error, so that it does not flood a target that refuses
/// its requests.
pub(crate) fn pause_after(error: &OperationError) -> Duration {
    error
        .retry_after
        .unwrap_or(Duration::from_millis(5))
        .min(Duration::from_secs(1))
}

/// How long clients may wait for their last answers after the measured time has ended.
const GRACE: Duration = Duration::from_secs(5);

/// Runs `client` for each session, through the warm-up and the measured time, and merges what the
/// clients have recorded.
async fn drive<D, S, F, R>(
    driver: &D,
    plan: &Plan,
    sessions: Vec<S>,
    client: F,
) -> anyhow::Result<Measurement>
where
    D: Driver,
    F: Fn(S, Work) -> R,
    R: Future<Output = ()> + Send + 'static,
{
    let window = Window::after(plan.warmup, plan.length);
    let mut notes = Vec::with_capacity(sessions.len());
    let mut clients = Vec::with_capacity(sessions.len());
    for (number, session) in sessions.into_iter().enumerate() {
        let recorder = Arc::new(Mutex::new(Recorder::new()));
        notes.push(Arc::clone(&recorder));
        let work = Work {
            source: plan.source(number),
            value_bytes: plan.values.value_bytes(),
            window,
            notes: recorder,
        };
        clients.push(tokio::spawn(client(session, work)));
    }

    let progress = progress_line();
    let title = format!(
        "{} · {}",
        plan.operation.name(),
        counted(plan.clients, "client")
    );
    let servers = || driver.processor_time();
    let mut measurement = Measurement::observe(&progress, &title, &notes, window, servers).await;

    progress.set_message(format!("{title} · waiting for the last answers"));
    let no_answer = format!(
        "a client got no answer within {} s of the end",
        GRACE.as_secs()
    );
    measurement.add_clients(clients, &notes, &no_answer).await?;
    progress.finish_and_clear();
    Ok(measurement)
}

impl Measurement {
    /// Shows the clients' progress until the window ends, and measures the processor time in it.
    /// `servers` returns the time that the servers have used so far.
    pub(crate) async fn observe<F: Future<Output = Option<ServerTime>>>(
        progress: &ProgressBar,
        title: &str,
        notes: &[Arc<Mutex<Recorder>>],
        window: Window,
        servers: impl Fn() -> F,
    ) -> Measurement {
        let warmup_title = format!("{title} · warming up");
        show_progress(progress, &warmup_title, notes, window.start).await;

        let processor_before = cpu_clock::process_time();
        let server_before = servers().await;
        show_progress(progress, title, notes, window.end).await;
        let processor_time = Some(cpu_clock::process_time() - processor_before);
        let server_after = servers().await;

        Measurement {
            notes: Recorder::new(),
            length: window.end - window.start,
            processor_time,
            server_time: server_after
                .zip(server_before)
                .and_then(|(after, before)| after.since(before)),
        }
    }

    /// Waits for the clients, and adds what they have recorded. Each one that does not finish in
    /// time counts as an error with the message `no_answer`.
    pub(crate) async fn add_clients(
        &mut self,
        clients: Vec<JoinHandle<()>>,
        notes: &[Arc<Mutex<Recorder>>],
        no_answer: &str,
    ) -> anyhow::Result<()> {
        let unanswered = finish(clients).await?;
        for recorder in notes {
            self.notes.merge(&recorder.lock());
        }
        for _ in 0..unanswered {
            self.notes
                .note_error(&OperationError::new("NO_ANSWER", no_answer));
        }
        Ok(())
    }
}

/// Waits for the clients to finish, and returns how many of them did not finish in time.
pub(crate) async fn finish(clients: Vec<JoinHandle<()>>) -> anyhow::Result<usize> {
    let deadline = tokio::time::Instant::now() + GRACE;
    let mut unanswered = 0;
    for mut client in clients {
        match tokio::time::timeout_at(deadline, &mut client).await {
            Ok(outcome) => {
                outcome.context("a client of the benchmark panicked; report this as a bug")?
            }
            Err(_) => {
                client.abort();
                unanswered += 1;
            }
        }
    }
    Ok(unanswered)
}

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Number of samples that cover one second.
const PROGRESS_SAMPLES: usize = 4;

/// How many operations had succeeded at some time.
struct Sample {
    taken_at: Instant,
    succeeded: u64,
}

/// Waits until `end`, and shows the throughput of the last second meanwhile.
pub(crate) async fn show_progress(
    progress: &ProgressBar,
    title: &str,
    notes: &[Arc<Mutex<Recorder>>],
    end: Instant,
) {
    let began = Instant::now();
    let total_s = end.saturating_duration_since(began).as_secs_f64();
    let mut samples = VecDeque::from([Sample {
        taken_at: began,
        succeeded: succeeded(notes),
    }]);
    loop {
        let next = (Instant::now() + PROGRESS_INTERVAL).min(end);
        tokio::time::sleep_until(next.into()).await;
        let now = Instant::now();
        if now >= end {
            return;
        }
        if progress.is_hidden() {
            continue;
        }

        let newest = Sample {
            taken_at: now,
            succeeded: succeeded(notes),
        };
        let oldest = &samples[0];
        let elapsed_s = (now - oldest.taken_at).as_secs_f64().max(1e-9);
        let rate = (newest.succeeded - oldest.succeeded) as f64 / elapsed_s;
        let errors: u64 = notes
            .iter()
            .map(|recorder| recorder.lock().error_count())
            .sum();
        progress.set_message(format!(
            "{title} · {:.0} of {total_s:.0} s · {} ops/s · {}",
            (now - began).as_secs_f64(),
            format::thousands(rate),
            counted(errors, "error"),
        ));
        progress.tick();

        samples.push_back(newest);
        if samples.len() > PROGRESS_SAMPLES {
            samples.pop_front();
        }
    }
}

fn succeeded(notes: &[Arc<Mutex<Recorder>>]) -> u64 {
    notes
        .iter()
        .map(|recorder| recorder.lock().succeeded())
        .sum()
}

/// Creates a progress line on standard error. It is shown only if standard error is a terminal.
pub(crate) fn progress_line() -> ProgressBar {
    let style =
        ProgressStyle::with_template("{spinner} {msg}").expect("the constant template is valid");
    ProgressBar::new_spinner().with_style(style)
}
