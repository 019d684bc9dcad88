//! Answers the commands that connect to this `cirrus dev`.

use std::io;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::dev_socket::{DevCluster, LINE_TIMEOUT, NodeReply, NodeRequest};

const ACCEPT_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));
/// Maximum length of a request's line.
const REQUEST_BYTES_MAX: u64 = 64;

/// A request whose sender waits for the reply.
pub(super) struct PendingRequest {
    pub(super) request: NodeRequest,
    pub(super) reply: oneshot::Sender<NodeReply>,
}

/// Describes the cluster to all who connect, and passes their requests on.
pub(super) async fn serve(
    listener: UnixListener,
    cluster: DevCluster,
    requests: mpsc::Sender<PendingRequest>,
) {
    let mut retries = ACCEPT_RETRY.start();
    loop {
        match listener.accept().await {
            // If a connection fails, the command on its other side reports that.
            Ok((stream, _)) => {
                tokio::spawn(answer(stream, cluster.clone(), requests.clone()));
            }
            Err(_) => retries.pause().await,
        }
    }
}

/// Describes the cluster to a command. If that then sends a request, passes the request on, and
/// sends the reply.
async fn answer(
    mut stream: UnixStream,
    cluster: DevCluster,
    requests: mpsc::Sender<PendingRequest>,
) -> io::Result<()> {
    send(&mut stream, &cluster).await?;

    // Most commands only want the description, and close the connection.
    let line = receive_line(&mut stream).await?;
    let Ok(request) = serde_json::from_str(&line) else {
        return Ok(());
    };

    let (reply, receiver) = oneshot::channel();
    let pending = PendingRequest { request, reply };
    requests.send(pending).await.map_err(io::Error::other)?;
    let reply = receiver.await.map_err(io::Error::other)?;
    send(&mut stream, &reply).await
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
