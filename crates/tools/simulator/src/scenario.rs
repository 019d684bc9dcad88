//! What the clients do during a run, and the promises that they check at its end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::{Client, ClientConfig};
use cirrus_proto::v1::{MissedTicks, ScheduleProcedureRequest, ScheduleProgress};
use cirrus_tests::checker::{Verdict, check};
use cirrus_tests::history::{Ending, Operation, Outcome, Recorder};
use cirrus_tests::placement::{check_even, set};
use cirrus_tests::wait::within;
use cirrus_tests::workload::{Access, COUNTER_LIBRARY, Mix, Workload};
use tokio::time::Instant;

use crate::expiry::{self, Expiring};
use crate::host::Focus;
use crate::progress::{PATIENCE, Progress};
use crate::repeats::{self, Repeated};
use crate::workloads::checks::{check_replicas, check_writes};
use crate::workloads::{Site, Workloads, user_restores};
use crate::{operator, splits, time};

/// How long the clients use the same keys. Checking the history of a key takes much longer if it
/// has many operations of unknown outcome.
const ROUND: Duration = Duration::from_secs(120);

/// How late the latest tick of a schedule may be, in milliseconds.
const LATE_MAX_MS: u64 = 5_000;

/// Counts its runs, to be compared with the schedule's own record.
const TICKS_LIBRARY: &str = r#"
    function tick(key)
        kv.incr("{" .. key .. "}ticks")
    end
"#;

/// Runs the clients until the world has healed, and then checks everything.
pub(crate) async fn run(config: ClientConfig, site: Site) {
    let ended = match site.settings.focus {
        Focus::Everything => attend(config, &site).await,
        Focus::Bank => attend_bank(config, &site).await,
        Focus::Restores => attend_restores(config, &site).await,
    };
    *site.progress.ended.lock() = Some(ended.map_err(|error| format!("{error:#}")));
}

/// Runs all workloads during the faults, and checks their results once the faults have ended.
async fn attend(config: ClientConfig, site: &Site) -> Result<()> {
    let Site {
        settings, progress, ..
    } = site;
    let client = within(PATIENCE, "a client connects", async || {
        Ok(Client::connect(config.clone()).await?)
    })
    .await?;
    if settings.awaits_init {
        operator::init(&client).await?;
    }
    prepare_procedures(&client).await?;
    within(PATIENCE, "a setting is changed", async || {
        set(
            &client,
            "replace_after_seconds",
            settings.replace_after_seconds,
        )
        .await
    })
    .await?;

    let workloads = Workloads::start(&client, &config, site).await?;
    let mut splitting = None;
    if settings.splits > 0 {
        splits::prepare(&client).await?;
        splitting = Some(tokio::task::spawn_local(splits::run(
            client.clone(),
            settings.clone(),
            progress.clone(),
        )));
    }
    if settings.resizes {
        *progress.operator_waits_for.lock() = Some("the first step".to_owned());
        tokio::task::spawn_local(operator::resize(client.clone(), progress.clone()));
    }

    let session_idle_ms = settings.session_idle_ms;
    let expiring: Vec<_> = (0..2)
        .map(|nth| tokio::spawn(expiry::run(client.clone(), nth, progress.clone())))
        .collect();
    let repeated: Vec<_> = (0..2)
        .map(|nth| {
            tokio::spawn(repeats::run(
                client.clone(),
                config.clone(),
                nth,
                session_idle_ms,
                progress.clone(),
            ))
        })
        .collect();
    progress.is_ready.store(true, Ordering::Relaxed);

    let mut rounds = Vec::new();
    while !progress.is_healed.load(Ordering::Relaxed) {
        rounds.push(round(&client, rounds.len(), progress).await?);
    }

    // This comes first, since differences in sessions and in values with a time to live disappear
    // by themselves.
    check_replicas(&client, settings.nodes.min(3)).await?;
    if let Some(splitting) = splitting {
        splitting.await??;
    }
    check_writes(&client).await?;
    for (keys, recorder) in rounds {
        read_all(&client, &keys, &recorder).await?;
        check_linearizable(&recorder)?;
    }
    for task in expiring {
        task.await?.iter().try_for_each(Expiring::check)?;
    }
    for task in repeated {
        for request in task.await? {
            Repeated::check(&request, &client).await?;
        }
    }
    check_schedule(&client).await?;
    within(PATIENCE, "replicas and leaders are even", async || {
        check_even(&client, &progress.node_ids()).await
    })
    .await?;
    workloads.check().await
}

/// Uploads the libraries, and creates the schedule that [`check_schedule`] checks.
async fn prepare_procedures(client: &Client) -> Result<()> {
    let upload = async |name: &str, source: &str| {
        within(PATIENCE, "a library is uploaded", async || {
            Ok(client
                .admin()
                .upload_library(name.to_owned(), source.to_owned())
                .await?)
        })
        .await
    };
    upload("counter", COUNTER_LIBRARY).await?;
    upload("ticks", TICKS_LIBRARY).await?;

    let schedule = ScheduleProcedureRequest {
        name: "ticks".to_owned(),
        procedure: "ticks.tick".to_owned(),
        key: "ticks".into(),
        every_ms: 700,
        missed_ticks: MissedTicks::CatchUp.into(),
        ..Default::default()
    };
    within(PATIENCE, "a schedule is created", async || {
        Ok(client.admin().schedule_procedure(schedule.clone()).await?)
    })
    .await?;
    Ok(())
}

fn check_linearizable(recorder: &Recorder) -> Result<()> {
    match check(&recorder.history()) {
        Verdict::Linearizable => Ok(()),
        Verdict::Violated(violation) => bail!("the history is not linearizable: {violation:?}"),
        Verdict::Undecided(longest) => {
            bail!("the checker found no legal order in time: {longest:?}")
        }
    }
}

/// Leaves out whatever transactions across shards do not depend on.
async fn attend_bank(config: ClientConfig, site: &Site) -> Result<()> {
    let Site {
        settings, progress, ..
    } = site;
    let client = within(PATIENCE, "a client connects", async || {
        Ok(Client::connect(config.clone()).await?)
    })
    .await?;
    let workloads = Workloads::start(&client, &config, site).await?;
    progress.is_ready.store(true, Ordering::Relaxed);
    operator::rearrange(&client, settings, progress).await;
    workloads.check().await
}

/// Restores the customers of a bank, while shards split.
async fn attend_restores(config: ClientConfig, site: &Site) -> Result<()> {
    let client = within(PATIENCE, "a client connects", async || {
        Ok(Client::connect(config.clone()).await?)
    })
    .await?;
    let bank = user_restores::RestoredBank::open(&client, site).await?;
    site.progress.is_ready.store(true, Ordering::Relaxed);

    let splitting = async {
        operator::rearrange(&client, &site.settings, &site.progress).await;
        Ok(())
    };
    tokio::try_join!(bank.run(), splitting)?;
    Ok(())
}

/// Lets the clients work with new keys until the round is over or the world has healed. Returns the
/// keys, and what happened to them.
async fn round(
    client: &Client,
    number: usize,
    progress: &Progress,
) -> Result<(Vec<String>, Arc<Recorder>)> {
    let keys: Vec<String> = (0..8).map(|nth| format!("key{nth}-{number}")).collect();
    let mix = Mix {
        get: 5,
        lease_get: 3,
        ..Mix::ALL
    };
    let workload = Workload {
        clients: 6,
        keys: keys.clone(),
        mix,
        pause: Duration::from_millis(150),
    };
    let running = workload.start(Access::Client(client.clone()));
    let before = progress.operations.load(Ordering::Relaxed);
    let count = |recorder: &Recorder| {
        progress
            .operations
            .store(before + recorder.counts().0, Ordering::Relaxed)
    };
    let ends = Instant::now() + ROUND;
    while !progress.is_healed.load(Ordering::Relaxed) && Instant::now() < ends {
        tokio::time::sleep(Duration::from_millis(100)).await;
        count(running.recorder());
    }
    let recorder = running.stop().await?;
    count(&recorder);
    Ok((keys, recorder))
}

/// Reads every key once more, so that the history reveals lost writes.
async fn read_all(client: &Client, keys: &[String], recorder: &Recorder) -> Result<()> {
    for key in keys {
        within(PATIENCE, "a key is read", async || {
            let invocation = recorder.invoke(usize::MAX, key, Operation::Get);
            let found = client.get(key).await;
            let ending = match &found {
                Ok(Some(bytes)) => {
                    let value = std::str::from_utf8(bytes)?.parse()?;
                    Ending::Answered(Outcome::Value(Some(value)))
                }
                Ok(None) => Ending::Answered(Outcome::Value(None)),
                Err(_) => Ending::Refused,
            };
            recorder.finish(invocation, ending);
            found.map(drop).map_err(anyhow::Error::from)
        })
        .await?;
    }
    Ok(())
}

/// Checks that the schedule still runs, and that each of its ticks ran exactly once.
async fn check_schedule(client: &Client) -> Result<()> {
    let clock = time::clock(Arc::default());
    let caught_up = within(PATIENCE, "the schedule has caught up", async || {
        let progress = schedule_progress(client).await?;
        let due_ms = progress
            .last_run
            .as_ref()
            .context("it never ran")?
            .due_at_ms;
        ensure!(
            due_ms + LATE_MAX_MS >= clock.now_ms(),
            "its last tick was due at {due_ms}"
        );
        Ok(progress)
    })
    .await?;
    let last = caught_up.last_run.as_ref().map_or(0, |run| run.tick);
    ensure!(
        caught_up.runs == last && caught_up.skipped == 0 && caught_up.failures == 0,
        "{caught_up:?}"
    );

    // The count is exact if no tick runs while it is read.
    let (runs, counted) = within(
        PATIENCE,
        "the count is read between two ticks",
        async || {
            let runs = schedule_progress(client).await?.runs;
            let stored = client.get("{ticks}ticks").await?.unwrap_or_default();
            let counted: u64 = std::str::from_utf8(&stored)?.parse()?;
            ensure!(
                schedule_progress(client).await?.runs == runs,
                "another tick ran"
            );
            Ok((runs, counted))
        },
    )
    .await?;
    ensure!(
        counted == runs,
        "the schedule ran {runs} times, and its procedure {counted} times"
    );
    within(PATIENCE, "the schedule is deleted", async || {
        Ok(client.admin().delete_schedule("ticks").await?)
    })
    .await?;
    Ok(())
}

async fn schedule_progress(client: &Client) -> Result<ScheduleProgress> {
    let schedules = client.admin().list_schedules().await?.schedules;
    let status = schedules
        .into_iter()
        .find(|status| {
            status
                .schedule
                .as_ref()
                .is_some_and(|schedule| schedule.name == "ticks")
        })
        .context("there is no schedule")?;
    status
        .progress
        .context("its shard did not report its progress")
}
