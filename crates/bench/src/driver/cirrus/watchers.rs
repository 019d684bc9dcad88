//! Watchers, which are all on the cluster's first node: idle ones beside another load, or those that `--op watch` measures.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::{WatchRequest, WatchResponse};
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

/// Watchers of prefixes that nobody writes. Dropping this ends them.
pub(crate) struct IdleWatchers(JoinSet<OperationError>);

impl IdleWatchers {
    /// Records an error for each one that has ended or seen a change.
    pub(crate) fn note_errors(mut self, notes: &mut Recorder) {
        while let Some(ended) = self.0.try_join_next() {
            notes.note_error(&ended.unwrap_or_else(|error| OperationError::new("BROKEN", error)));
        }
    }
}

/// Waits for a message with changes.
async fn next_change(stream: &mut Stream) -> Result<(), OperationError> {
    loop {
        match stream.message().await {
            Ok(Some(message)) if message.changes.is_empty() => {}
            Ok(Some(_)) => return Ok(()),
            Ok(None) => return Err(OperationError::new("BROKEN", "the node ended a watch")),
            Err(status) => return Err(grpc::operation_error(&status, Failure::from_status(&status))),
        }
    }
}

impl CirrusDriver {
    /// Opens a watch for each prefix, and waits until all are established.
    async fn watch(&self, prefixes: Vec<String>) -> anyhow::Result<Vec<Stream>> {
        let (address, _) = self.channels.first().context("the cluster has no node")?;
        let channels =
            grpc::connections(&self.config.connector, address, prefixes.len().div_ceil(STREAMS_PER_CONNECTION))?;
        let opening: Vec<_> = prefixes
            .into_iter()
            .zip(channels.into_iter().cycle())
            .map(|(prefix, channel)| {
                let mut stub = KeyValueClient::new(Connection::new(channel, self.config.authorization.clone()));
                async move {
                    let mut stream =
                        stub.watch(WatchRequest { prefix: prefix.into(), ..Default::default() }).await?.into_inner();
                    stream.message().await.map(|_| stream)
                }
            })
            .collect();
        futures::stream::iter(opening).buffered(CONNECTS_AT_ONCE).try_collect().await.context("opening the watchers")
    }

    pub(crate) async fn idle_watchers(&self, count: usize) -> anyhow::Result<IdleWatchers> {
        let streams = self.watch((0..count).map(|number| format!("bench/idle/{number}/")).collect()).await?;
        let unexpected = || OperationError::new("UNEXPECTED_ANSWER", "an idle watcher has seen a change");
        let idling = streams
            .into_iter()
            .map(|mut stream| async move { next_change(&mut stream).await.err().unwrap_or_else(unexpected) });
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
        let (mut streams, mut writer) =
            (self.watch(vec![WATCHED_KEY.to_owned(); count]).await?, self.session(0).await?);
        let (window, mut notes) = (Window::after(warmup, length), Recorder::new());
        // After an error, nobody knows which watcher has seen what.
        while Instant::now() < window.end && notes.error_count() == 0 {
            let began = Instant::now();
            let seeing = streams.iter_mut().map(|stream| async move {
                let late = |_| Err(OperationError::new("NO_ANSWER", "a watcher has not seen a put in time"));
                (tokio::time::timeout(DELIVERY_MAX, next_change(stream)).await.unwrap_or_else(late), Instant::now())
            });
            let (put, seen) =
                tokio::join!(writer.put(WATCHED_KEY.into(), value.clone()), futures::future::join_all(seeing));
            put.err().iter().for_each(|error| notes.note_error(error));
            for (outcome, ended) in seen {
                notes.note(&window, began, ended, outcome.as_ref().copied());
            }
            tokio::time::sleep(PUT_PAUSE).await;
        }
        Ok(Measurement { notes, length, processor_time: None, server_time: None })
    }
}
