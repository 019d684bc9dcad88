//! Connects the nodes of a test cluster through links that a test can cut.
//!
//! Each node advertises the address of a relay, and other nodes send everything to this relay. To
//! know whether a link is cut, the relay must know which node opened a connection, but all
//! connections come from 127.0.0.1. Therefore the relay looks the connection's socket up in
//! `/proc/net/tcp`, and finds the process that owns it. On a machine with thousands of connections,
//! this search takes seconds. So the relay searches only after a link is cut, on another thread,
//! and once for all connections that it has accepted until then.
//!
//! A cut link behaves like an unplugged cable: no bytes arrive, connections stay open, and new
//! connections are accepted but get no answer. Bytes that are sent while it is cut arrive after the
//! repair. Connections from other processes, such as the test itself, are never cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, oneshot, watch};

/// A direction of a link: the id of the node that sends, and the id of the node that receives.
type Direction = (u64, u64);

/// The relays of a cluster. Dropping this closes them all.
pub struct Network {
    addresses: BTreeMap<u64, SocketAddr>,
    cut: watch::Sender<BTreeSet<Direction>>,
    callers: Arc<Callers>,
    _stop: oneshot::Sender<()>,
}

impl Network {
    /// Starts a relay for the gRPC address of each of these nodes.
    pub fn start(nodes: &BTreeMap<u64, SocketAddr>) -> Result<Network> {
        let callers = Arc::new(Callers::default());
        let (cut, cut_watch) = watch::channel(BTreeSet::new());
        let (stop, stopped) = oneshot::channel::<()>();
        let mut addresses = BTreeMap::new();
        let mut relays = Vec::new();
        for (&node_id, &target) in nodes {
            let listener =
                std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("a relay's port")?;
            listener.set_nonblocking(true)?;
            addresses.insert(node_id, listener.local_addr()?);
            relays.push((
                listener,
                Relay {
                    node_id,
                    target,
                    callers: callers.clone(),
                    cut: cut_watch.clone(),
                },
            ));
        }
        // The relays have their own thread, so that a busy test does not slow them down.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        std::thread::Builder::new()
            .name("network".to_owned())
            .spawn(move || {
                runtime.block_on(async move {
                    for (listener, relay) in relays {
                        match TcpListener::from_std(listener) {
                            Ok(listener) => drop(tokio::spawn(relay.run(listener))),
                            Err(error) => eprintln!(
                                "the relay of node {} did not start: {error}",
                                relay.node_id
                            ),
                        }
                    }
                    // Waits until the network is dropped.
                    let _ = stopped.await;
                });
            })?;
        Ok(Network {
            addresses,
            cut,
            callers,
            _stop: stop,
        })
    }

    /// Returns the address of a node's relay, at which other nodes reach the node.
    pub fn address(&self, node_id: u64) -> Option<SocketAddr> {
        self.addresses.get(&node_id).copied()
    }

    /// Sets the process id of a node, by which the relays recognise the node's connections.
    pub fn set_process(&self, node_id: u64, process_id: u32) {
        self.callers
            .processes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(node_id, process_id);
    }

    /// Cuts all links of a node, in both directions.
    pub fn isolate(&self, node_id: u64) {
        self.cut.send_modify(|cut| {
            for &other in self.addresses.keys().filter(|&&other| other != node_id) {
                cut.extend([(node_id, other), (other, node_id)]);
            }
        });
    }

    /// Cuts a link in one direction only: from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.cut.send_modify(|cut| cut.extend([(from, to)]));
    }

    /// Repairs all links.
    pub fn heal(&self) {
        self.cut.send_modify(BTreeSet::clear);
    }
}

/// Relays the connections to one node.
#[derive(Clone)]
struct Relay {
    node_id: u64,
    target: SocketAddr,
    callers: Arc<Callers>,
    cut: watch::Receiver<BTreeSet<Direction>>,
}

impl Relay {
    async fn run(self, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((incoming, peer)) => drop(tokio::spawn(self.clone().carry(
                    incoming,
                    peer,
                    Instant::now(),
                ))),
                Err(error) => {
                    eprintln!("the relay of node {} cannot accept: {error}", self.node_id);
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                }
            }
        }
    }

    async fn carry(self, incoming: TcpStream, peer: SocketAddr, accepted_at: Instant) {
        let local = incoming.local_addr().ok();
        let wire = Wire {
            relay: &self,
            peer,
            local,
            accepted_at,
            caller: OnceCell::new(),
        };
        let mut cut = self.cut.clone();
        if wire.wait_until_whole(&mut cut, Flow::In).await.is_err() {
            return;
        }
        // If the node is down, the relay closes the incoming connection, as the node's own
        // operating system would.
        let Ok(outgoing) = TcpStream::connect(self.target).await else {
            return;
        };
        let _ = (incoming.set_nodelay(true), outgoing.set_nodelay(true));
        let (incoming_read, incoming_write) = incoming.into_split();
        let (outgoing_read, outgoing_write) = outgoing.into_split();
        // If one side closes its connection, for example because its process was killed, the relay
        // closes the other one, too.
        tokio::select! {
            _ = copy(incoming_read, outgoing_write, &wire, Flow::In) => {}
            _ = copy(outgoing_read, incoming_write, &wire, Flow::Out) => {}
            () = wire.find_caller_once_cut(&mut cut) => {}
        }
    }
}

/// A socket's own address and that of its other end, as `/proc/net/tcp` writes them.
type Ends = (String, String);

/// Finds out which node has opened a connection.
#[derive(Default)]
struct Callers {
    processes: Mutex<BTreeMap<u64, u32>>,
    /// When the last search began, and the nodes' sockets that it has found.
    found: tokio::sync::Mutex<Option<(Instant, BTreeMap<Ends, u64>)>>,
}

impl Callers {
    /// Returns the node whose process owns the other end of a connection.
    async fn node_behind(
        &self,
        peer: SocketAddr,
        local: SocketAddr,
        accepted_at: Instant,
    ) -> Option<u64> {
        let mut found = self.found.lock().await;
        if found
            .as_ref()
            .is_none_or(|(began, _)| *began <= accepted_at)
        {
            let processes = self
                .processes
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            let began = Instant::now();
            *found = Some((
                began,
                tokio::task::spawn_blocking(|| sockets_of(processes))
                    .await
                    .ok()?,
            ));
        }
        found
            .as_ref()?
            .1
            .get(&(hexadecimal(peer)?, hexadecimal(local)?))
            .copied()
    }
}

/// Returns the sockets of these nodes' processes, each with its node.
fn sockets_of(processes: BTreeMap<u64, u32>) -> BTreeMap<Ends, u64> {
    let mut owners = BTreeMap::new();
    for (node_id, process_id) in processes {
        let files = std::fs::read_dir(format!("/proc/{process_id}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        for target in files.filter_map(|file| std::fs::read_link(file.path()).ok()) {
            let inode = target
                .to_str()
                .and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']'));
            owners.extend(inode.map(|inode| (inode.to_owned(), node_id)));
        }
    }
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
    let sockets = table.lines().skip(1).filter_map(|line| {
        let mut fields = line.split_whitespace();
        let own = fields.nth(1)?;
        let other = fields.next()?;
        let inode = fields.nth(6)?;
        owners
            .get(inode)
            .map(|node_id| ((own.to_owned(), other.to_owned()), *node_id))
    });
    sockets.collect()
}

fn hexadecimal(address: SocketAddr) -> Option<String> {
    match address {
        // The kernel prints the address as a number in the machine's byte order.
        SocketAddr::V4(v4) => Some(format!(
            "{:08X}:{:04X}",
            u32::from_ne_bytes(v4.ip().octets()),
            v4.port()
        )),
        SocketAddr::V6(_) => None,
    }
}

/// The direction in which bytes travel: to the relay's node, or away from it.
#[derive(Clone, Copy)]
enum Flow {
    In,
    Out,
}

/// One connection through a relay.
struct Wire<'a> {
    relay: &'a Relay,
    peer: SocketAddr,
    local: Option<SocketAddr>,
    accepted_at: Instant,
    /// The node that opened the connection, or `None` if another process did.
    caller: OnceCell<Option<u64>>,
}

impl Wire<'_> {
    async fn caller(&self) -> Option<u64> {
        let find = async || {
            self.relay
                .callers
                .node_behind(self.peer, self.local?, self.accepted_at)
                .await
        };
        *self.caller.get_or_init(find).await
    }

    /// Waits as long as the link is cut in this direction. Fails if the network is dropped.
    async fn wait_until_whole(
        &self,
        cut: &mut watch::Receiver<BTreeSet<Direction>>,
        flow: Flow,
    ) -> Result<(), watch::error::RecvError> {
        if cut.borrow().is_empty() {
            return Ok(());
        }
        let Some(caller) = self.caller().await else {
            return Ok(());
        };
        let direction = match flow {
            Flow::In => (caller, self.relay.node_id),
            Flow::Out => (self.relay.node_id, caller),
        };
        cut.wait_for(|cut| !cut.contains(&direction))
            .await
            .map(drop)
    }

    /// Finds the caller as soon as any link is cut, because this is no longer possible after the
    /// caller has closed its end. Never returns.
    async fn find_caller_once_cut(&self, cut: &mut watch::Receiver<BTreeSet<Direction>>) {
        if cut.wait_for(|cut| !cut.is_empty()).await.is_ok() {
            self.caller().await;
        }
        std::future::pending().await
    }
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    wire: &Wire<'_>,
    flow: Flow,
) -> io::Result<()> {
    let mut cut = wire.relay.cut.clone();
    let gone = |_| io::Error::from(io::ErrorKind::NotConnected);
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let count = from.read(&mut buffer).await?;
        // A cut link also delays the end of the stream.
        wire.wait_until_whole(&mut cut, flow).await.map_err(gone)?;
        if count == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..count]).await?;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use super::*;

    /// If no byte arrives within this time, the test considers the link cut.
    const SILENCE: Duration = Duration::from_millis(200);
    /// How long the test waits for a byte that must arrive. On a busy machine, a relay may take
    /// seconds.
    const ARRIVAL_MAX: Duration = Duration::from_secs(60);

    async fn byte_arrives(stream: &mut TcpStream, expected: u8) -> bool {
        tokio::time::timeout(ARRIVAL_MAX, stream.read_u8())
            .await
            .is_ok_and(|byte| byte.unwrap() == expected)
    }

    async fn is_silent(stream: &mut TcpStream) -> bool {
        tokio::time::timeout(SILENCE, stream.read_u8())
            .await
            .is_err()
    }

    #[tokio::test]
    async fn each_direction_is_cut_alone_and_nothing_is_lost() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let nodes = BTreeMap::from([
            (1, server.local_addr().unwrap()),
            (2, server.local_addr().unwrap()),
        ]);
        let network = Network::start(&nodes).unwrap();
        // This process acts as node 1, and connects to node 2.
        network.set_process(1, std::process::id());
        let mut caller = TcpStream::connect(network.address(2).unwrap())
            .await
            .unwrap();
        let (mut called, _) = server.accept().await.unwrap();

        caller.write_u8(1).await.unwrap();
        assert!(byte_arrives(&mut called, 1).await);
        network.cut(1, 2);
        caller.write_u8(2).await.unwrap();
        assert!(
            is_silent(&mut called).await,
            "the cut direction carries bytes"
        );
        called.write_u8(3).await.unwrap();
        assert!(
            byte_arrives(&mut caller, 3).await,
            "the other direction is cut, too"
        );
        network.heal();
        assert!(
            byte_arrives(&mut called, 2).await,
            "what was held back is lost"
        );

        network.isolate(2);
        caller.write_u8(4).await.unwrap();
        called.write_u8(5).await.unwrap();
        assert!(is_silent(&mut called).await && is_silent(&mut caller).await);
        let mut late = TcpStream::connect(network.address(2).unwrap())
            .await
            .unwrap();
        late.write_u8(6).await.unwrap();
        assert!(
            tokio::time::timeout(SILENCE, server.accept())
                .await
                .is_err(),
            "a new connection passes the cut"
        );
        network.heal();
        assert!(byte_arrives(&mut called, 4).await && byte_arrives(&mut caller, 5).await);
        let (mut late_called, _) = server.accept().await.unwrap();
        assert!(byte_arrives(&mut late_called, 6).await);
    }

    #[tokio::test]
    async fn connections_of_others_are_never_cut() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let nodes = BTreeMap::from([
            (1, server.local_addr().unwrap()),
            (2, server.local_addr().unwrap()),
        ]);
        let network = Network::start(&nodes).unwrap();
        network.isolate(1);
        let mut caller = TcpStream::connect(network.address(1).unwrap())
            .await
            .unwrap();
        caller.write_u8(1).await.unwrap();
        let (mut called, _) = server.accept().await.unwrap();
        assert!(byte_arrives(&mut called, 1).await);
    }
}
