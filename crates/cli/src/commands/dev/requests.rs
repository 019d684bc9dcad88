//! Answers the commands that connect to this `cirrus dev`.

use std::io;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::dev_socket::{DevCluster, LINE_TIMEOUT, Started};

const ACCEPT_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));

/// The id of a node that should be started, and where the answer goes.
pub(super) type StartRequest = (u64, oneshot::Sender<Started>);

/// Describes the cluster to all who connect, and passes their requests on.
pub(super) async fn serve(
    listener: UnixListener,
    cluster: DevCluster,
    starts: mpsc::Sender<StartRequest>,
) {
    let mut retries = ACCEPT_RETRY.start();
    loop {
        match listener.accept().await {
            // If a connection fails, the command on its other side reports that.
            Ok((stream, _)) => drop(tokio::spawn(answer(
                stream,
                cluster.clone(),
                starts.clone(),
            ))),
            Err(_) => retries.pause().await,
        }
    }
}

async fn answer(
    mut stream: UnixStream,
    cluster: DevCluster,
    starts: mpsc::Sender<StartRequest>,
) -> io::Result<()> {
    send(&mut stream, &cluster).await?;
    let mut line = String::new();
    timeout(
        LINE_TIMEOUT,
        BufReader::new((&mut stream).take(32)).read_line(&mut line),
    )
    .await??;
    let Ok(node_id) = line.trim().parse() else {
        return Ok(());
    };
    let (reply, started) = oneshot::channel();
    starts
        .send((node_id, reply))
        .await
        .map_err(io::Error::other)?;
    send(&mut stream, &started.await.map_err(io::Error::other)?).await
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes()).await
}
