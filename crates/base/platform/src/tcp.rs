//! The addresses and options of TCP connections.
//!
//! A machine that loses its power or its network closes none of its connections. Without these
//! options, the other side would wait for ever, or send again for a quarter of an hour.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// After this time without an answer from the other machine, a connection fails.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The kernel sends this many keepalive probes at this interval, before [`SILENCE_MAX`] is over.
const PROBES: u32 = 3;
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Whether an address of the form host:port leads every machine to itself.
pub fn is_loopback(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(numeric) => numeric.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    }
}

/// Makes a connection send small messages without delay, and fail if the other machine vanishes
/// while nothing is being sent.
///
/// # Errors
/// If the connection has already ended.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;

    let keepalive = TcpKeepalive::new()
        .with_time(SILENCE_MAX - PROBE_INTERVAL * PROBES)
        .with_interval(PROBE_INTERVAL)
        .with_retries(PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Makes a connection fail if sent data stays unacknowledged for [`SILENCE_MAX`], since the kernel
/// sends no keepalive probes meanwhile. This also ends a connection whose other side is there, but
/// leaves its buffers full for that long.
///
/// # Errors
/// If the connection has already ended.
pub fn limit_retransmission(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(Some(SILENCE_MAX))
}
