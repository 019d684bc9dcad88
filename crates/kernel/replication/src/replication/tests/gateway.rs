//! A proxy in front of a node. A test can close it to simulate a network failure.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Forwards connections to a node's server. Its own address stays the same when the node restarts.
pub(super) struct Gateway {
    address: SocketAddr,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    server: Mutex<Option<SocketAddr>>,
    open: watch::Sender<bool>,
    holds_requests: watch::Sender<bool>,
    holds_answers: watch::Sender<bool>,
}

impl Gateway {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared::default());
        let task = tokio::spawn(accept(listener, shared.clone()));
        Gateway {
            address,
            shared,
            task,
        }
    }

    pub(super) fn address(&self) -> String {
        self.address.to_string()
    }

    /// Forwards connections to this server from now on.
    pub(super) fn lead_to(&self, server: SocketAddr) {
        *self.shared.server.lock() = Some(server);
        self.open();
    }

    pub(super) fn open(&self) {
        self.shared.open.send_replace(true);
    }

    /// Holds back everything that is sent to the node, or lets it pass again.
    pub(super) fn hold_requests(&self, holds: bool) {
        self.shared.holds_requests.send_replace(holds);
    }

    /// The same for the node's answers.
    pub(super) fn hold_answers(&self, holds: bool) {
        self.shared.holds_answers.send_replace(holds);
    }

    /// Breaks every connection, and refuses new ones until the gateway is opened again.
    pub(super) fn close(&self) {
        self.shared.open.send_replace(false);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.close();
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    while let Ok((mut inside, _)) = listener.accept().await {
        let mut open = shared.open.subscribe();
        let Some(server) = *shared.server.lock() else {
            continue;
        };
        if !*open.borrow_and_update() {
            continue;
        }
        let holds = (
            shared.holds_requests.subscribe(),
            shared.holds_answers.subscribe(),
        );
        tokio::spawn(async move {
            let Ok(mut outside) = TcpStream::connect(server).await else {
                return;
            };
            inside.set_nodelay(true).unwrap();
            outside.set_nodelay(true).unwrap();
            let (requests, to_caller) = inside.split();
            let (answers, to_node) = outside.split();
            let both = futures::future::try_join(
                pass(requests, to_node, holds.0),
                pass(answers, to_caller, holds.1),
            );
            tokio::select! {
                _ = both => {}
                _ = open.wait_for(|open| !open) => {}
            }
        });
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut holds: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 || holds.wait_for(|holds| !holds).await.is_err() {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}
