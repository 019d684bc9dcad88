//! Lets SQL transactions, calls, timers, messages and schedules compete for the same databases.
//!
//! Each write gets the next id when it begins, and adds a row with this id to its databases. So the
//! rows alone show how often it took effect, and who overtook it: in the rows 1, 3, 4, 2, write 2
//! was overtaken twice.
//!
//! | file | holds |
//! | --- | --- |
//! | this one | how writes are sent, and the check that each takes effect once |
//! | `writers` | the kinds of writers, and their databases |
//! | `overtaking` | the check that each gets its turn among short transactions |
//! | `open_transaction` | the check that a long transaction holds up only its own user |

pub(crate) mod open_transaction;
pub(crate) mod overtaking;
pub(crate) mod writers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{Client, ClientConfig, ClientError};
use cirrus_proto::v1::{MissedTicks, ScheduleProcedureRequest};
use cirrus_tests::wait::{eventually, eventually_with_backoff};
use futures::future::join_all;
use tokio::time::sleep;

use self::writers::{Layout, Method, Target, Writer};

pub(crate) const LIBRARY_NAME: &str = "contention";
/// What the library's role needs to send its messages.
pub(crate) const RULE: &str = "allow call procedure=contention.receive";
const LIBRARY: &str = include_str!("contention.lua");
const APPEND: &str = "INSERT INTO log VALUES (?, 1)";

/// How long a client waits within a transaction.
const THINK_TIME: Duration = Duration::from_millis(20);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
const TICK_INTERVAL_MS: u64 = 500;
/// Longer than any check lets a request wait.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A write's index in [`Contention::writes`].
type WriteId = usize;

#[derive(Debug)]
struct Write {
    writer: Writer,
    /// `None` until the cluster has answered.
    answer: Option<Result<(), ClientError>>,
}

struct Row {
    id: WriteId,
    /// The number of a schedule's tick, and 1 for all other writes.
    run: u64,
}

/// Some databases, and all writes that were sent to them.
pub(crate) struct Contention {
    client: Client,
    layout: Layout,
    writes: RefCell<Vec<Write>>,
}

/// Connects a client whose requests do not time out, since they would lose their places.
pub(crate) async fn connect_patiently(config: ClientConfig) -> Result<Client> {
    let config = ClientConfig {
        timeout: PATIENT_TIMEOUT,
        attempt_timeout: PATIENT_TIMEOUT,
        ..config
    };
    eventually("a client connects", async || {
        Ok(Client::connect(config.clone()).await?)
    })
    .await
}

impl Contention {
    /// Uploads the library, and creates databases for new users, whose names begin with `prefix`.
    pub(crate) async fn prepare(client: Client, prefix: &str) -> Result<Contention> {
        let upload = async || Ok(client.admin().upload_library(LIBRARY_NAME, LIBRARY).await?);
        eventually("a library is uploaded", upload).await?;

        let draw = async || Layout::draw(&client.admin().status().await?, prefix);
        let layout = eventually("the shards are known", draw).await?;
        for target in layout.all() {
            eventually("a database for contention exists", async || {
                target
                    .database(&client)
                    .execute("CREATE TABLE IF NOT EXISTS log (id, run)", ())
                    .await?;
                // `read_then_write` looks for this key.
                client.put(&target.user, "present").await?;
                Ok(())
            })
            .await?;
        }
        Ok(Contention {
            client,
            layout,
            writes: RefCell::default(),
        })
    }

    /// See [`Layout::draw_writers`].
    pub(crate) fn draw_writers(&self) -> Vec<Writer> {
        self.layout.draw_writers()
    }

    /// Lets several clients run transactions back to back on each busy database, as long as
    /// `goes_on` holds.
    pub(crate) async fn keep_busy(&self, goes_on: impl Fn() -> bool) {
        let run_client = async |writer: Writer| {
            while goes_on() {
                let id = self.write(&writer).await;
                if self.error_of(id).is_some() {
                    sleep(FAILURE_PAUSE).await;
                }
            }
        };

        let mut clients = Vec::new();
        for target in self.layout.busy() {
            for _ in 0..rand::random_range(2..=4) {
                clients.push(run_client(Writer::of_one(Method::Transaction, target)));
            }
        }
        join_all(clients).await;
    }

    /// Sends a write, and records the answer. A timer, a message or a schedule is only stored by
    /// then.
    pub(crate) async fn write(&self, writer: &Writer) -> WriteId {
        let id = self.register(writer);
        let answer = self.send(id, writer).await;
        self.writes.borrow_mut()[id].answer = Some(answer);
        id
    }

    /// Sends a write, and waits until it has taken effect or has failed. A schedule is deleted
    /// after its first tick.
    async fn write_and_wait(&self, writer: &Writer) -> Result<WriteId> {
        let id = self.write(writer).await;

        if self.error_of(id).is_none() {
            let database = writer.targets[0].database(&self.client);
            eventually_with_backoff(&format!("{} has taken effect", writer.kind), async || {
                let rows = database
                    .query("SELECT 1 FROM log WHERE id = ?", [id as i64])
                    .await?;
                ensure!(!rows.is_empty(), "write {id} has no row");
                Ok(())
            })
            .await?;
        }
        if writer.method == Method::Schedule {
            self.delete_schedule(id).await?;
        }
        Ok(id)
    }

    fn next_id(&self) -> WriteId {
        self.writes.borrow().len()
    }

    fn register(&self, writer: &Writer) -> WriteId {
        let id = self.next_id();
        self.writes.borrow_mut().push(Write {
            writer: writer.clone(),
            answer: None,
        });
        id
    }

    /// Returns the error with which a write was answered, if any.
    fn error_of(&self, id: WriteId) -> Option<ClientError> {
        self.writes.borrow()[id].answer.clone()?.err()
    }

    async fn send(&self, id: WriteId, writer: &Writer) -> Result<(), ClientError> {
        let database = writer.targets[0].database(&self.client);
        let call = async |procedure: &str| {
            self.client
                .call(
                    procedure,
                    &writer.caller,
                    (id as i64, writer.targets_argument()),
                )
                .await
                .map(drop)
        };
        match writer.method {
            Method::Transaction => {
                let mut transaction = database.begin().await?;
                transaction.execute(APPEND, [id as i64]).await?;
                sleep(THINK_TIME).await;
                transaction.commit().await
            }
            Method::Execute => database.execute(APPEND, [id as i64]).await.map(drop),
            Method::Call => call("contention.write").await,
            Method::CallAfterRead => call("contention.read_then_write").await,
            Method::Message => call("contention.mail").await,
            Method::Timer => self.set_timers(id..id + 1, writer).await,
            Method::Schedule => self.create_schedule(id, writer).await,
        }
    }

    async fn set_timers(&self, ids: Range<WriteId>, writer: &Writer) -> Result<(), ClientError> {
        let arguments = (
            ids.start as i64,
            ids.end as i64 - 1,
            writer.targets_argument(),
        );
        self.client
            .call("contention.arm", &writer.caller, arguments)
            .await
            .map(drop)
    }

    async fn create_schedule(&self, id: WriteId, writer: &Writer) -> Result<(), ClientError> {
        let request = ScheduleProcedureRequest {
            name: self.schedule_name(id),
            procedure: "contention.on_tick".to_owned(),
            key: writer.caller.clone().into(),
            args: vec![id.to_string().into(), writer.targets_argument().into()],
            every_ms: TICK_INTERVAL_MS,
            missed_ticks: MissedTicks::CatchUp.into(),
            ..Default::default()
        };
        self.client
            .admin()
            .schedule_procedure(request)
            .await
            .map(drop)
    }

    pub(crate) async fn delete_schedule(&self, id: WriteId) -> Result<()> {
        let delete = async || {
            Ok(self
                .client
                .admin()
                .delete_schedule(self.schedule_name(id))
                .await?)
        };
        eventually("a schedule is deleted", delete).await.map(drop)
    }

    fn schedule_name(&self, id: WriteId) -> String {
        format!("{}-{id}", self.layout.own.user)
    }

    /// Returns the rows of the writes from `first_id` on, in the order of their commits.
    async fn rows(&self, target: &Target, first_id: WriteId) -> Result<Vec<Row>> {
        let database = target.database(&self.client);
        let query = "SELECT id, run FROM log WHERE id >= ? ORDER BY rowid";
        let read = async || Ok(database.query(query, [first_id as i64]).await?);
        let rows = eventually("a database is read", read).await?;
        rows.iter()
            .map(|row| {
                Ok(Row {
                    id: row.get::<u64>("id")? as WriteId,
                    run: row.get("run")?,
                })
            })
            .collect()
    }

    /// Waits until each acknowledged write has taken effect once. No write may be there twice, in
    /// part, or although it was refused.
    pub(crate) async fn check_exactly_once(&self) -> Result<()> {
        eventually_with_backoff("each contending write has taken effect once", async || {
            let mut runs: BTreeMap<WriteId, RunsByTarget> = BTreeMap::new();
            for target in self.layout.all() {
                for row in self.rows(target, 0).await? {
                    runs.entry(row.id)
                        .or_default()
                        .entry(target.clone())
                        .or_default()
                        .push(row.run);
                }
            }

            for (id, write) in self.writes.borrow().iter().enumerate() {
                let found = runs.remove(&id).unwrap_or_default();
                ensure!(
                    write.explains(&found),
                    "write {id} has the runs {found:?}: {write:?}"
                );
            }
            Ok(())
        })
        .await
    }
}

/// The values of [`Row::run`] that one write has left in each database.
type RunsByTarget = BTreeMap<Target, Vec<u64>>;

impl Write {
    /// Whether the rows that a write has left are consistent with its answer. An acknowledged write
    /// must have rows, and a refused one must have none. If there are rows, each of its databases
    /// must have the same runs 1, 2, and so on.
    fn explains(&self, found: &RunsByTarget) -> bool {
        let Some(runs) = found.values().next() else {
            // A schedule may be deleted before its first tick.
            return self.writer.method == Method::Schedule || !matches!(self.answer, Some(Ok(())));
        };

        let was_refused = matches!(&self.answer, Some(Err(error)) if !error.outcome_unknown);
        let is_whole = self
            .writer
            .targets
            .iter()
            .all(|target| found.get(target) == Some(runs));
        let has_each_run_once = runs.iter().copied().eq(1..=runs.len() as u64);
        !was_refused && is_whole && has_each_run_once
    }
}
