//! A simulated network of byte streams, which behave like TCP connections: what arrives is complete
//! and in order, but may arrive late. Links between hosts can be cut, in one direction or both, and
//! connections can break. A firewall can block the connections that one host opens to another, and
//! addresses can lead to the wrong hosts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use cirrus_platform::requesters::Requester;
use cirrus_platform::{Connector, Stream};
use cirrus_server::Incoming;
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::Sleep;

use crate::randomness::Dice;
use crate::time;
use crate::wiretap::{Overheard, Wiretap};

/// The number of the host with all clients.
pub(crate) const CLIENTS: usize = 0;
/// The shortest time that a message takes, in microseconds.
const DELAY_MIN_US: u64 = 2_000;

/// Returns the address of a node, which are counted from 1.
pub(crate) fn address(id: usize) -> String {
    format!("node-{id}:7100")
}

/// Accepted connections, on their way to a host.
pub(crate) type Accepted = mpsc::UnboundedReceiver<Incoming>;

/// The network. Clones refer to the same network.
#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<State>>);

struct State {
    dice: Dice,
    /// Added to every delay.
    distance: Duration,
    /// The longest usual delay, in microseconds.
    delay_max_us: u64,
    /// Whether one message in a hundred takes up to twenty times as long as usual.
    has_spikes: bool,
    /// Replaces the usual delay while the network is slow.
    slow_max_us: Option<u64>,
    hosts: BTreeMap<String, (usize, Presence)>,
    /// Pairs of hosts. What the first sends does not reach the second.
    cuts: BTreeSet<(usize, usize)>,
    /// Pairs of hosts. The first cannot connect to the second, and what it sends on its open
    /// connections does not arrive.
    blocked: BTreeSet<(usize, usize)>,
    /// Whether blocked connections are refused and reset, instead of being silent.
    rejects: bool,
    /// Whether each node's address leads the other nodes to the next node.
    misdirects: bool,
    pipes: Vec<Weak<Mutex<Pipe>>>,
    /// What the wiretaps have heard. `None` if connections have none.
    overheard: Option<Vec<Overheard>>,
}

/// Whether and how a host answers.
enum Presence {
    Listens(mpsc::UnboundedSender<Incoming>),
    /// The machine runs, but not the process: connections are refused.
    Refuses,
    /// The machine is off: nobody answers.
    Silent,
}

/// What an attempt to connect meets.
enum Response {
    Accepted {
        host: usize,
        listener: mpsc::UnboundedSender<Incoming>,
    },
    Refused,
    Silence,
}

impl State {
    /// Returns the host to which an address leads the host `from`.
    fn resolve(&self, from: usize, address: &str) -> Option<&(usize, Presence)> {
        if !self.misdirects || from == CLIENTS {
            return self.hosts.get(address);
        }
        // It leads to the host with the next address, and the last one leads to the first.
        let next = self
            .hosts
            .iter()
            .find(|(other, _)| other.as_str() > address);
        let (_, host) = next.or(self.hosts.first_key_value())?;
        Some(host)
    }

    fn respond(&self, from: usize, address: &str) -> Response {
        let Some(&(to, ref presence)) = self.resolve(from, address) else {
            return Response::Refused;
        };
        let is_blocked = self.blocked.contains(&(from, to));
        if is_blocked && self.rejects {
            return Response::Refused;
        }
        let is_cut = self.cuts.contains(&(from, to)) || self.cuts.contains(&(to, from));
        if is_blocked || is_cut {
            return Response::Silence;
        }

        match presence {
            Presence::Listens(listener) => Response::Accepted {
                host: to,
                listener: listener.clone(),
            },
            Presence::Refuses => Response::Refused,
            Presence::Silent => Response::Silence,
        }
    }
}

/// One direction of a connection.
struct Pipe {
    from: usize,
    to: usize,
    /// The host that opened the connection, and the other.
    opened: (usize, usize),
    arriving: VecDeque<(Duration, Bytes)>,
    /// When everything that was sent so far has arrived.
    last: Duration,
    /// When the end of the stream arrives.
    ends: Option<Duration>,
    /// Whether the connection broke.
    broken: bool,
    reader: Option<Waker>,
}

impl Pipe {
    /// Returns when the next bytes arrive, or else the end of the stream, if either was sent.
    fn next_arrival(&self) -> Option<Duration> {
        match self.arriving.front() {
            Some((at, _)) => Some(*at),
            None => self.ends,
        }
    }

    /// Moves as much of the oldest write as fits into the buffer. If none is left, the buffer stays
    /// empty, which means the end of the stream.
    fn read_into(&mut self, buffer: &mut ReadBuf<'_>) {
        let Some((_, bytes)) = self.arriving.front_mut() else {
            return;
        };
        let length = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..length]);
        bytes.advance(length);
        if bytes.is_empty() {
            self.arriving.pop_front();
        }
    }
}

/// Releases the pipe's lock, and then wakes the task that waits to read from it.
fn unlock_and_wake(mut pipe: MutexGuard<'_, Pipe>) {
    let reader = pipe.reader.take();
    drop(pipe);
    if let Some(reader) = reader {
        reader.wake();
    }
}

impl Network {
    pub(crate) fn new(mut dice: Dice) -> Network {
        let delay_max_us = dice.one_of(&[2_500, 4_000, 10_000]);
        let state = State {
            dice,
            distance: Duration::ZERO,
            delay_max_us,
            has_spikes: true,
            slow_max_us: None,
            hosts: BTreeMap::new(),
            cuts: BTreeSet::new(),
            blocked: BTreeSet::new(),
            rejects: false,
            misdirects: false,
            pipes: Vec::new(),
            overheard: None,
        };
        Network(Arc::new(Mutex::new(state)))
    }

    /// Returns a network in which no message takes longer than usual.
    pub(crate) fn steady(dice: Dice) -> Network {
        let network = Network::new(dice);
        network.make_steady();
        network
    }

    /// From now on, no message takes longer than usual.
    pub(crate) fn make_steady(&self) {
        self.0.lock().has_spikes = false;
    }

    /// From now on, every message usually takes the shortest time.
    pub(crate) fn make_regular(&self) {
        self.0.lock().delay_max_us = DELAY_MIN_US;
    }

    /// Taps all further connections between nodes.
    pub(crate) fn tap(&self) {
        self.0.lock().overheard = Some(Vec::new());
    }

    /// Returns what the wiretaps have heard since the last call.
    pub(crate) fn take_overheard(&self) -> Vec<Overheard> {
        self.0
            .lock()
            .overheard
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    /// Makes a host reachable at an address.
    pub(crate) fn listen(&self, address: &str, host: usize) -> Accepted {
        let (sender, accepted) = mpsc::unbounded_channel();
        self.set_presence(address, host, Presence::Listens(sender));
        // The other side of connections from before a power cut learns of it now.
        self.break_connections(|pipe| pipe.from == host || pipe.to == host);
        accepted
    }

    /// Makes a host unreachable. If its machine has no power, nobody answers for it.
    pub(crate) fn leave(&self, address: &str, host: usize, has_power: bool) {
        let presence = if has_power {
            Presence::Refuses
        } else {
            Presence::Silent
        };
        self.set_presence(address, host, presence);
    }

    fn set_presence(&self, address: &str, host: usize, presence: Presence) {
        let previous = self
            .0
            .lock()
            .hosts
            .insert(address.to_owned(), (host, presence));
        // This may drop connections that were not accepted yet, which need the lock.
        drop(previous);
    }

    /// Replaces all cuts. Everything that was held up arrives soon if its way is free now.
    pub(crate) fn cut(&self, cuts: BTreeSet<(usize, usize)>) {
        self.0.lock().cuts = cuts;
        self.wake_readers();
    }

    /// Replaces the firewall's rules: the first host of each pair cannot connect to the second.
    pub(crate) fn block(&self, blocked: BTreeSet<(usize, usize)>, rejects: bool) {
        self.break_connections(|pipe| rejects && blocked.contains(&pipe.opened));
        let mut state = self.0.lock();
        state.blocked = blocked;
        state.rejects = rejects;
        drop(state);
        self.wake_readers();
    }

    /// Lets the nodes exchange their addresses, which breaks their connections, while the names are
    /// stale. Or sets the names right, which leaves the connections to the wrong nodes open.
    pub(crate) fn misdirect(&self, misdirects: bool) {
        self.0.lock().misdirects = misdirects;
        self.break_connections(|pipe| misdirects && pipe.from != CLIENTS && pipe.to != CLIENTS);
    }

    fn wake_readers(&self) {
        let readers: Vec<Waker> = {
            let mut state = self.0.lock();
            state.pipes.retain(|pipe| pipe.strong_count() > 0);
            state
                .pipes
                .iter()
                .filter_map(|pipe| pipe.upgrade()?.lock().reader.take())
                .collect()
        };
        readers.into_iter().for_each(Waker::wake);
    }

    /// Moves all hosts apart, so that each message takes this much longer.
    pub(crate) fn set_distance(&self, distance: Duration) {
        self.0.lock().distance = distance;
    }

    /// Makes the network slow, with this longest delay, or as fast as usual.
    pub(crate) fn slow_down(&self, delay_max: Option<Duration>) {
        self.0.lock().slow_max_us = delay_max.map(|delay_max| delay_max.as_micros() as u64);
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.0.lock().slow_max_us.is_some()
    }

    /// Whether each of two hosts can connect to the other.
    pub(crate) fn connects(&self, one: usize, other: usize) -> bool {
        let state = self.0.lock();
        let is_broken = |pair| state.cuts.contains(&pair) || state.blocked.contains(&pair);
        !state.misdirects && !is_broken((one, other)) && !is_broken((other, one))
    }

    /// Breaks the connections between two hosts. What was on its way is lost.
    pub(crate) fn reset(&self, one: usize, other: usize) {
        self.break_connections(|pipe| [(one, other), (other, one)].contains(&(pipe.from, pipe.to)));
    }

    fn break_connections(&self, concerned: impl Fn(&Pipe) -> bool) {
        let pipes: Vec<_> = self
            .0
            .lock()
            .pipes
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for pipe in pipes {
            let mut pipe = pipe.lock();
            if concerned(&pipe) {
                pipe.broken = true;
                unlock_and_wake(pipe);
            }
        }
    }

    /// Draws how long the next message takes.
    fn delay(&self) -> Duration {
        let mut state = self.0.lock();
        let mut delay_max_us = state.slow_max_us.unwrap_or(state.delay_max_us);
        if state.has_spikes && state.dice.once_in(100) {
            delay_max_us *= 20;
        }
        let delay_us = state.dice.within(DELAY_MIN_US..=delay_max_us);
        state.distance + Duration::from_micros(delay_us)
    }

    /// Whether a cut or the firewall holds up what is sent through the pipe.
    fn is_cut(&self, pipe: &Pipe) -> bool {
        let state = self.0.lock();
        let (opener, _) = pipe.opened;
        let is_blocked = opener == pipe.from && state.blocked.contains(&pipe.opened);
        is_blocked || state.cuts.contains(&(pipe.from, pipe.to))
    }

    /// Returns what opens connections from a host.
    pub(crate) fn connector(&self, host: usize) -> Connector {
        let network = self.clone();
        Connector::new(Arc::new(move |address, _| {
            network.clone().dial(host, address).boxed()
        }))
    }

    /// Like [`Network::connector`], but all connections lead to this address.
    pub(crate) fn connector_to(&self, host: usize, address: String) -> Connector {
        let network = self.clone();
        Connector::new(Arc::new(move |_, _| {
            network.clone().dial(host, address.clone()).boxed()
        }))
    }

    async fn dial(self, from: usize, address: String) -> io::Result<Box<dyn Stream>> {
        tokio::time::sleep(self.delay()).await;
        let response = self.0.lock().respond(from, &address);
        let (to, listener) = match response {
            Response::Accepted { host, listener } => (host, listener),
            Response::Refused => return Err(io::ErrorKind::ConnectionRefused.into()),
            // The caller waits for its own time limit.
            Response::Silence => return std::future::pending().await,
        };

        let there = self.pipe(from, to, (from, to));
        let back = self.pipe(to, from, (from, to));
        let end = |incoming: &Arc<Mutex<Pipe>>, outgoing: &Arc<Mutex<Pipe>>| End {
            network: self.clone(),
            incoming: incoming.clone(),
            outgoing: outgoing.clone(),
            timer: None,
            wiretap: None,
        };
        let incoming = Incoming {
            stream: Box::new(end(&there, &back)),
            requester: self.writer_of(there.clone()),
        };
        listener
            .send(incoming)
            .map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;

        let mut near = end(&back, &there);
        if from != CLIENTS && self.0.lock().overheard.is_some() {
            near.wiretap = Some(Wiretap::new(from, to));
        }
        tokio::time::sleep(self.delay()).await;
        Ok(Box::new(near))
    }

    /// As with TCP, the end of a stream is known once it has arrived, even behind unread bytes.
    fn writer_of(&self, pipe: Arc<Mutex<Pipe>>) -> Requester {
        let network = self.clone();
        Requester::new(move || {
            let pipe = pipe.lock();
            let is_end_due = pipe.ends.is_some_and(|at| at <= time::now());
            pipe.broken || (is_end_due && !network.is_cut(&pipe))
        })
    }

    fn pipe(&self, from: usize, to: usize, opened: (usize, usize)) -> Arc<Mutex<Pipe>> {
        let pipe = Pipe {
            from,
            to,
            opened,
            arriving: VecDeque::new(),
            last: Duration::ZERO,
            ends: None,
            broken: false,
            reader: None,
        };
        let pipe = Arc::new(Mutex::new(pipe));
        self.0.lock().pipes.push(Arc::downgrade(&pipe));
        pipe
    }

    fn has_power(&self, host: usize) -> bool {
        let state = self.0.lock();
        !state
            .hosts
            .values()
            .any(|(other, presence)| *other == host && matches!(presence, Presence::Silent))
    }
}

/// One end of a connection.
struct End {
    network: Network,
    incoming: Arc<Mutex<Pipe>>,
    outgoing: Arc<Mutex<Pipe>>,
    timer: Option<Pin<Box<Sleep>>>,
    wiretap: Option<Wiretap>,
}

impl End {
    /// Sends the end of the stream.
    fn close(&self) {
        let delay = self.network.delay();
        let now = time::now();
        let mut pipe = self.outgoing.lock();
        if pipe.ends.is_none() {
            pipe.ends = Some(pipe.last.max(now + delay));
        }
        unlock_and_wake(pipe);
    }
}

impl AsyncRead for End {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let now = time::now();
            let mut pipe = self.incoming.lock();
            if pipe.broken {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }

            let arrives_at = if self.network.is_cut(&pipe) {
                None
            } else {
                pipe.next_arrival()
            };
            if arrives_at.is_some_and(|at| at <= now) {
                pipe.read_into(buffer);
                return Poll::Ready(Ok(()));
            }

            pipe.reader = Some(context.waker().clone());
            drop(pipe);
            let Some(arrives_at) = arrives_at else {
                return Poll::Pending;
            };
            let mut timer = Box::pin(tokio::time::sleep(arrives_at - now));
            if timer.poll_unpin(context).is_pending() {
                self.timer = Some(timer);
                return Poll::Pending;
            }
        }
    }
}

impl AsyncWrite for End {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let delay = self.network.delay();
        let now = time::now();
        let mut pipe = self.outgoing.lock();
        if pipe.broken || self.incoming.lock().broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        // Bytes never overtake those that were sent before.
        pipe.last = pipe.last.max(now + delay);
        let at = pipe.last;
        pipe.arriving.push_back((at, Bytes::copy_from_slice(bytes)));
        unlock_and_wake(pipe);

        if let Some(wiretap) = &mut self.wiretap {
            let heard = wiretap.hear(bytes);
            let mut state = self.network.0.lock();
            state.overheard.get_or_insert_default().extend(heard);
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        // After a power cut, the other side hears nothing until the machine is back.
        let host = self.outgoing.lock().from;
        if self.network.has_power(host) {
            self.close();
        }
    }
}
