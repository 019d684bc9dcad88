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
/// Maximum length of a request, which is a line with a node's id.
const REQUEST_BYTES_MAX: u64 = 32;

/// A request to start a node.
pub(super) struct StartRequest {
    pub(super) node_id: u64,
    pub(super) reply: oneshot::Sender<Started>,
}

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
            Ok((stream, _)) => {
                tokio::spawn(answer(stream, cluster.clone(), starts.clone()));
            }
            Err(_) => retries.pause().await,
        }
    }
}

/// Describes the cluster to a command. If that then sends a node's id, has the node started, and
/// sends the outcome.
async fn answer(
    mut stream: UnixStream,
    cluster: DevCluster,
    starts: mpsc::Sender<StartRequest>,
) -> io::Result<()> {
    send(&mut stream, &cluster).await?;

    // Most commands only want the description, and close the connection.
    let line = receive_line(&mut stream).await?;
    let Ok(node_id) = line.trim().parse() else {
        return Ok(());
    };

    let (reply, receiver) = oneshot::channel();
    let request = StartRequest { node_id, reply };
    starts.send(request).await.map_err(io::Error::other)?;
    let started = receiver.await.map_err(io::Error::other)?;
    send(&mut stream, &started).await
}

async fn receive_line(stream: &mut UnixStream) -> io::Result<String> {
    let mut reader = BufReader::new(stream.take(REQUEST_BYTES_MAX));
    let mut line = String::new();
    timeout(LINE_TIMEOUT, reader.read_line(&mut line)).await??;
    Ok(line)
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes()).await
}
