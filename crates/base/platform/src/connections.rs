//! Connections to other processes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Opens a connection to an address. If a node's id is given, only that node may answer.
pub type DialFn = Arc<
    dyn Fn(String, Option<u64>) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + Send + Sync,
>;

/// Opens connections: over plain TCP by default, or with a function that adds TLS or simulates the
/// network.
#[derive(Clone, Default)]
pub struct Connector {
    dial: Option<DialFn>,
    node_id: Option<u64>,
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_plain_tcp() {
            "TCP"
        } else {
            "TLS or simulated connections"
        })
    }
}

impl Connector {
    /// Creates a connector that opens connections with a function.
    pub fn new(dial: DialFn) -> Self {
        Connector {
            dial: Some(dial),
            node_id: None,
        }
    }

    /// Returns a connector that expects this node's certificate, if it uses TLS.
    #[must_use]
    pub fn to_node(&self, node_id: u64) -> Self {
        Connector {
            dial: self.dial.clone(),
            node_id: Some(node_id),
        }
    }

    /// Whether this is the default connector.
    pub fn is_plain_tcp(&self) -> bool {
        self.dial.is_none()
    }

    /// Connects to an address of the form host:port. Small messages are sent without delay. Flush
    /// after writing, since TLS has a buffer.
    ///
    /// If the lookup of a host name is slow or fails, this uses the name's last known addresses.
    /// Dropping the future does not cancel the lookup, so a later attempt gets its result.
    ///
    /// # Errors
    /// Those of the network.
    pub async fn connect(&self, address: &str) -> io::Result<Socket> {
        match &self.dial {
            Some(dial) => Ok(Socket::Other(dial(address.to_owned(), self.node_id).await?)),
            None => {
                let addresses = crate::resolver::SYSTEM.resolve(address).await?;
                let stream = TcpStream::connect(addresses.as_slice()).await?;
                crate::tcp::configure(&stream)?;
                Ok(Socket::Tcp(stream))
            }
        }
    }
}

/// An open connection.
pub enum Socket {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A connection with TLS, or within a simulation.
    Other(Box<dyn Stream>),
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Socket::Other(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Socket::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Socket::Other(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    /// rustls calls this to send several records at once. `is_write_vectored` stays false, since h2
    /// would otherwise write each large payload separately.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Socket::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, parts),
            Socket::Other(stream) => Pin::new(stream).poll_write_vectored(context, parts),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Socket::Other(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Socket::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Socket::Other(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
