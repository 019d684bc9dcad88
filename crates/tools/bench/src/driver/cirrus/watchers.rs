//! Watchers and live queries, all on the cluster's first node: idle ones beside another load, or
//! those that `--op watch` measures.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::live_client::LiveClient;
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::v1::{self, SubscribeResponse, WatchRequest, WatchResponse};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::task::JoinSet;
use tonic::Streaming;

use super::{CirrusDriver, Connection};
use crate::driver::{Driver as _, Session as _, grpc};
use crate::load::{CONNECTS_AT_ONCE, Measurement};
use crate::recorder::{OperationError, Recorder, Window};

/// A node allows 1,024 streams on a connection by default.
const STREAMS_PER_CONNECTION: usize = 500;
const WATCHED_KEY: &str = "bench/watched";
/// The pause after all watchers have seen a put.
const PUT_PAUSE: Duration = Duration::from_millis(20);
/// How long a watcher may take to see a put.
const DELIVERY_MAX: Duration = Duration::from_secs(5);

type Stream = Streaming<WatchResponse>;

/// Watchers or live queries of data that nobody writes. Dropping this ends them.
pub(crate) struct IdleWatchers(JoinSet<OperationError>);

impl IdleWatchers {
    /// Records an error for each one that has ended or seen a change.
    pub(crate) fn note_errors(mut self, notes: &mut Recorder) {
        while let Some(ended) = self.0.try_join_next() {
            let error = ended.unwrap_or_else(|panic| OperationError::new("BROKEN", panic));
            notes.note_error(&error);
        }
    }
}

/// Opens a watch, and waits for its first message, which shows that it is established.
async fn open_watch(prefix: String, connection: Connection) -> Result<Stream, tonic::Status> {
    let request = WatchRequest {
        prefix: prefix.into(),
        ..Default::default()
    };
    let mut stub = KeyValueClient::new(connection);
    let mut stream = stub.watch(request).await?.into_inner();
    stream.message().await?;
    Ok(stream)
}

/// How a watcher's wait for a put has ended, and when.
struct Delivery {
    outcome: Result<(), OperationError>,
    ended: Instant,
}

/// Waits for a watcher's next change, for at most [`DELIVERY_MAX`].
async fn next_delivery(stream: &mut Stream) -> Delivery {
    let outcome = match tokio::time::timeout(DELIVERY_MAX, next_change(stream)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(OperationError::new(
            "NO_ANSWER",
            format!("a watcher was not notified of a put within {DELIVERY_MAX:?}"),
        )),
    };
    Delivery {
        outcome,
        ended: Instant::now(),
    }
}

/// Waits for a message with changes.
async fn next_change(stream: &mut Stream) -> Result<(), OperationError> {
    loop {
        match stream.message().await {
            Ok(Some(message)) if message.changes.is_empty() => {}
            Ok(Some(_)) => return Ok(()),
            Ok(None) => return Err(OperationError::new("BROKEN", "the node ended a watch")),
            Err(status) => {
                return Err(grpc::operation_error(
                    &status,
                    Failure::from_status(&status),
                ));
            }
        }
    }
}

/// Waits for a live query's next outcome.
async fn next_outcome(stream: &mut Streaming<SubscribeResponse>) -> anyhow::Result<Outcome> {
    loop {
        let message = stream.message().await?;
        let message = message.context("the node ended a live query")?;
        if let Some(outcome) = message.outcome {
            return Ok(outcome);
        }
    }
}

impl CirrusDriver {
    /// Returns a connection to the first node for each of `count` streams. Up to
    /// [`STREAMS_PER_CONNECTION`] of them share one.
    fn for_streams(&self, count: usize) -> anyhow::Result<Vec<Connection>> {
        let (address, _) = self.channels.first().context("the cluster has no node")?;
        let channels = grpc::connections(
            &self.config.connector,
            address,
            count.div_ceil(STREAMS_PER_CONNECTION),
        )?;
        Ok(channels
            .into_iter()
            .cycle()
            .take(count)
            .map(|channel| Connection::new(channel, self.config.authorization.clone()))
            .collect())
    }

    /// Creates a user's database, opens a stream with one query on it, as that user's page would,
    /// and waits for the result.
    async fn subscribe(
        &self,
        number: usize,
        connection: Connection,
    ) -> anyhow::Result<Streaming<SubscribeResponse>> {
        let database = Some(v1::SqlDatabase {
            dbfile: 0,
            user: format!("bench/live/{number}").into(),
            dbname: "bench_live".into(),
        });
        let statements = |sql: &str| {
            vec![v1::SqlStatement {
                sql: sql.to_owned(),
                ..Default::default()
            }]
        };

        let create = v1::SqlExecuteRequest {
            database: database.clone(),
            statements: statements("CREATE TABLE IF NOT EXISTS notes AS SELECT 'first' AS text"),
            request_id: None,
        };
        self.client.raw().send(create).await?;

        let query = v1::SqlQueryRequest {
            database,
            statements: statements("SELECT text FROM notes"),
            consistency: 0,
        };
        let queries = vec![v1::LiveQuery {
            query: Some(v1::live_query::Query::Sql(query)),
            ..Default::default()
        }];
        let mut stream = LiveClient::new(connection)
            .subscribe(v1::SubscribeRequest { queries })
            .await?
            .into_inner();

        match next_outcome(&mut stream).await? {
            Outcome::Sql(_) => Ok(stream),
            other => anyhow::bail!("a live query returned no SQL result, but {other:?}"),
        }
    }

    /// Opens `count` live queries, each on a database that nobody writes.
    pub(crate) async fn idle_live_queries(&self, count: usize) -> anyhow::Result<IdleWatchers> {
        let connections = self.for_streams(count)?.into_iter().enumerate();
        let opening: Vec<_> = connections
            .map(|(number, connection)| self.subscribe(number, connection))
            .collect();
        let streams: Vec<_> = futures::stream::iter(opening)
            .buffered(CONNECTS_AT_ONCE)
            .try_collect()
            .await
            .context("opening the live queries")?;

        // A task ends only if something goes wrong, and then returns the error.
        let idling = streams.into_iter().map(|mut stream| async move {
            match next_outcome(&mut stream).await {
                Ok(outcome) => OperationError::new(
                    "UNEXPECTED_ANSWER",
                    format!("a live query on unchanged data received an update: {outcome:?}"),
                ),
                Err(error) => OperationError::new("BROKEN", error),
            }
        });
        Ok(IdleWatchers(idling.collect()))
    }

    /// Opens a watch for each prefix, and waits until all are established.
    async fn watch(&self, prefixes: Vec<String>) -> anyhow::Result<Vec<Stream>> {
        let connections = self.for_streams(prefixes.len())?;
        let opening: Vec<_> = prefixes
            .into_iter()
            .zip(connections)
            .map(|(prefix, connection)| open_watch(prefix, connection))
            .collect();
        futures::stream::iter(opening)
            .buffered(CONNECTS_AT_ONCE)
            .try_collect()
            .await
            .context("opening the watchers")
    }

    /// Opens `count` watchers, each of a prefix that nobody writes.
    pub(crate) async fn idle_watchers(&self, count: usize) -> anyhow::Result<IdleWatchers> {
        let prefixes = (0..count).map(|number| format!("bench/idle/{number}/"));
        let streams = self.watch(prefixes.collect()).await?;

        // A task ends only if something goes wrong, and then returns the error.
        let idling = streams.into_iter().map(|mut stream| async move {
            match next_change(&mut stream).await {
                Ok(()) => {
                    let problem = "an idle watcher saw a change to keys that nobody should write";
                    OperationError::new("UNEXPECTED_ANSWER", problem)
                }
                Err(error) => error,
            }
        });
        Ok(IdleWatchers(idling.collect()))
    }

    /// Measures the time from sending a put until each watcher has its change.
    pub(crate) async fn measure_watchers(
        &self,
        count: usize,
        value: Bytes,
        warmup: Duration,
        length: Duration,
    ) -> anyhow::Result<Measurement> {
        let mut streams = self.watch(vec![WATCHED_KEY.to_owned(); count]).await?;
        let mut writer = self.session(0).await?;
        let window = Window::after(warmup, length);
        let mut notes = Recorder::new();

        // After an error, nobody knows which watcher has seen what.
        while Instant::now() < window.end && notes.error_count() == 0 {
            let began = Instant::now();
            let waits: Vec<_> = streams.iter_mut().map(next_delivery).collect();
            let (put, deliveries) = tokio::join!(
                writer.put(WATCHED_KEY.into(), value.clone()),
                futures::future::join_all(waits)
            );

            if let Err(error) = put {
                notes.note_error(&error);
            }
            for Delivery { outcome, ended } in deliveries {
                notes.note(&window, began, ended, outcome.as_ref().copied());
            }
            tokio::time::sleep(PUT_PAUSE).await;
        }
        Ok(Measurement {
            notes,
            length,
            processor_time: None,
            server_time: None,
        })
    }
}
