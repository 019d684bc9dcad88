//! Stores the timers and messages of an export.
//!
//! A handler may need any key or database of the export, cancel a timer in a later line, or send a
//! message that belongs behind one there. So a pause holds back what comes from one export, from
//! before its first timer is stored until the import has ended without a refusal.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::v1::{ImportTimersRequest, PauseTimersRequest, Timer, TimerPause};
use cirrus_client::{Client, ClientError, Failure};
use cirrus_kv::timers::import_marks::IMPORT_MARK_LIFETIME;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::keys::is_refused;
use super::source::{Content, Sink, Stored};
use crate::arguments::Global;
use crate::failure::{CommandError, Outcome};
use crate::moments::now_ms;
use crate::output::{self, cell};

const USERS_AT_ONCE: usize = 16;
/// A request takes no further timer once it has this many, or this size in bytes.
const BATCH_TIMERS: usize = 1000;
const BATCH_BYTES: usize = 128 << 10;

/// A timer or a message with the number of its line.
type Numbered = (u64, Timer);

impl Content for Timer {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn name(&self) -> String {
        let id = self.id.clone().unwrap_or_default();
        let user = cell(&id.user);
        if id.receiver.is_empty() {
            format!("timer {} of {user}", cell(&id.name))
        } else {
            format!("message from {user} to {}", cell(&id.receiver))
        }
    }
}

/// The times of the exports whose timers a source has read, even if `--skip` has left them out.
#[derive(Clone, Default)]
pub(super) struct Exports(Arc<Mutex<BTreeSet<u64>>>);

impl Exports {
    pub(super) fn note(&self, timer: &Timer) {
        let mut times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.insert(timer.exported_at_ms);
    }

    /// Ends the pauses of these exports if their import was complete, and otherwise says how to.
    /// Returns the import's outcome.
    pub(super) async fn resume_after(&self, global: &Global, import: Outcome) -> Outcome {
        let names = self.pause_names();
        if names.is_empty() {
            return import;
        }

        let is_complete = matches!(&import, Ok(code) if *code == ExitCode::SUCCESS);
        if !is_complete {
            explain_pauses(&names);
            return import;
        }

        if let Err(error) = resume_all(global, &names).await {
            explain_pauses(&names);
            return Err(error);
        }
        import
    }

    fn pause_names(&self) -> Vec<String> {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.iter().copied().map(pause_name).collect()
    }
}

fn pause_name(exported_at_ms: u64) -> String {
    format!("import-{exported_at_ms}")
}

async fn resume_all(global: &Global, names: &[String]) -> Result<(), CommandError> {
    let client = global.client().await?;
    for name in names {
        client.admin().resume_timers(name.as_str()).await?;
    }
    Ok(())
}

fn explain_pauses(names: &[String]) {
    for name in names {
        output::explain(format!(
            "any imported timers and messages stay paused, because they may need data that is \
             still missing; complete the import, or use `cirrus proc timers resume --pause {name}`"
        ));
    }
}

/// Warns if the cluster may have forgotten an earlier import of this export.
fn warn_if_old(exported_at_ms: u64) {
    const DAY_SECONDS: u64 = 24 * 60 * 60;
    let age = Duration::from_millis(now_ms().saturating_sub(exported_at_ms));
    if age >= IMPORT_MARK_LIFETIME {
        let days = IMPORT_MARK_LIFETIME.as_secs() / DAY_SECONDS;
        output::explain(format!(
            "warning: if this export was already imported here more than {days} days ago, its \
             timers and messages will run a second time"
        ));
    }
}

/// Stores timers and messages in a cluster.
pub(super) struct Timers {
    client: Client,
    if_absent: bool,
    /// The times of the exports for which this import has stored a pause.
    paused: RefCell<BTreeSet<u64>>,
    /// The users of whom something was refused. Their later messages must not overtake it.
    refused_users: RefCell<BTreeSet<Bytes>>,
}

impl Timers {
    pub(super) fn new(client: Client, if_absent: bool) -> Timers {
        Timers {
            client,
            if_absent,
            paused: RefCell::default(),
            refused_users: RefCell::default(),
        }
    }

    /// Holds back all that comes from an export, unless this import has done so before.
    async fn pause(&self, exported_at_ms: u64) -> Result<(), ClientError> {
        if self.paused.borrow().contains(&exported_at_ms) {
            return Ok(());
        }
        warn_if_old(exported_at_ms);

        let pause = TimerPause {
            name: pause_name(exported_at_ms),
            exported_at_ms,
            reason: "their import is not complete".to_owned(),
            ..TimerPause::default()
        };
        let request = PauseTimersRequest {
            pause: Some(pause),
            lease_ms: 0,
        };
        self.client.admin().pause_timers(request).await?;
        self.paused.borrow_mut().insert(exported_at_ms);
        Ok(())
    }

    /// Stores one user's timers and messages, one batch after the other.
    async fn store_user(&self, user: Bytes, timers: Vec<Numbered>) -> Result<Stored, ClientError> {
        let mut stored = Stored::default();
        for batch in batches(timers) {
            if self.refused_users.borrow().contains(&user) {
                let problem = "skipped, because an earlier timer or message of this user was \
                               refused; fix that error, and repeat the import";
                let error = ClientError::from(Failure::invalid_field("user", problem));
                refuse_all(&mut stored, &batch, &error);
                continue;
            }

            let request = ImportTimersRequest {
                timers: batch.iter().map(|(_, timer)| timer.clone()).collect(),
                if_absent: self.if_absent,
            };
            match self.client.admin().import_timers(request).await {
                Ok(count) => {
                    stored.stored += u64::from(count);
                    stored.existing += batch.len() as u64 - u64::from(count);
                }
                Err(error) if is_refused(&error) => {
                    self.refused_users.borrow_mut().insert(user.clone());
                    refuse_all(&mut stored, &batch, &error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(stored)
    }
}

impl Sink<Timer> for Timers {
    async fn store(&self, entries: Vec<Numbered>) -> Result<Stored, ClientError> {
        let mut by_user: BTreeMap<Bytes, Vec<Numbered>> = BTreeMap::new();
        for (number, timer) in entries {
            self.pause(timer.exported_at_ms).await?;
            let user = timer.id.as_ref().map(|id| id.user.clone());
            let of_user = by_user.entry(user.unwrap_or_default()).or_default();
            of_user.push((number, timer));
        }

        let mut outcomes = stream::iter(by_user)
            .map(|(user, timers)| self.store_user(user, timers))
            .buffer_unordered(USERS_AT_ONCE);
        let mut stored = Stored::default();
        while let Some(of_user) = outcomes.try_next().await? {
            stored.add(of_user);
        }
        Ok(stored)
    }
}

fn refuse_all(stored: &mut Stored, batch: &[Numbered], error: &ClientError) {
    for (number, timer) in batch {
        stored.refuse(*number, timer, error.clone());
    }
}

fn batches(timers: Vec<Numbered>) -> Vec<Vec<Numbered>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for (number, timer) in timers {
        bytes += timer.encoded_len();
        batch.push((number, timer));
        if batch.len() == BATCH_TIMERS || bytes >= BATCH_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}
