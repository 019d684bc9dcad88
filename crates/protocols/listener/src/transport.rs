//! Finds out from a connection's first byte whether it uses TLS, and from the first byte after that
//! whether it is a link.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cirrus_platform::Stream;
use cirrus_platform::requesters::Requester;
use cirrus_tls::{Listener, Tls, WebCertificate};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::accept::Connection;
use super::state::{ConnectionState, RequestInfo};

/// The type of TLS's first record. Neither HTTP nor a link begins with this byte.
const HANDSHAKE: u8 = 0x16;

/// The certificate with which a handshake is answered.
pub(crate) enum Handshake {
    /// The node's own. The client may show one, too.
    Node(Arc<Tls>, Listener),
    /// One for browsers.
    Web(Arc<WebCertificate>),
}

/// A connection whose client has begun to speak. It counts its bytes, without those that TLS adds.
pub struct Opened {
    stream: Transport,
    /// What the protocol records about the connection's progress.
    pub state: Arc<ConnectionState>,
    /// The client for whom the connection's task works.
    pub requester: Requester,
    /// Whether the connection has arrived at the public port.
    pub is_public: bool,
    /// The first byte after any handshake.
    pub(crate) first_byte: u8,
    /// As [`Connection`] has decided.
    is_write_vectored: bool,
}

enum Transport {
    Plain(Connection),
    Tls {
        stream: Box<dyn Stream>,
        /// The first byte, until it is read again.
        unread_byte: Option<u8>,
        handshake: Handshake,
    },
}

impl Opened {
    /// Waits for the client's first byte, and answers a handshake. Until then the client counts as
    /// silent, so the wait is limited.
    pub(crate) async fn of(
        mut connection: Connection,
        handshake: Option<Handshake>,
    ) -> io::Result<Opened> {
        let first_byte = connection.first_byte().await?;
        let state = Arc::clone(connection.state());
        let requester = connection.requester();
        let is_write_vectored = connection.is_write_vectored();
        let is_public = connection.is_public;
        let Some(handshake) = handshake.filter(|_| first_byte == HANDSHAKE) else {
            return Ok(Opened {
                stream: Transport::Plain(connection),
                state,
                requester,
                is_public,
                first_byte,
                is_write_vectored,
            });
        };

        let accepted = match &handshake {
            Handshake::Node(tls, listener) => tls.accept(*listener, connection).await,
            Handshake::Web(web) => web.accept(connection).await.map(|stream| (stream, None)),
        };
        let (mut stream, certified) = accepted
            .inspect_err(|_| metrics::counter!("cirrus_handshake_failures_total").increment(1))?;
        state.tls.get_or_init(|| certified);

        let first_byte = stream.read_u8().await?;
        Ok(Opened {
            stream: Transport::Tls {
                stream: Box::new(stream),
                unread_byte: Some(first_byte),
                handshake,
            },
            state,
            requester,
            is_public,
            first_byte,
            is_write_vectored,
        })
    }

    /// Returns what attaches the connection's state to each of its gRPC requests.
    pub fn request_info(&self) -> RequestInfo {
        RequestInfo {
            connection: Some(Arc::clone(&self.state)),
            number: 0,
        }
    }

    /// Runs `write` on the stream, and counts the bytes.
    fn write(
        &mut self,
        write: impl FnOnce(Pin<&mut dyn Stream>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = ready!(write(self.stream()))?;
        self.state.sent(written);
        Poll::Ready(Ok(written))
    }

    fn stream(&mut self) -> Pin<&mut dyn Stream> {
        Pin::new(match &mut self.stream {
            Transport::Plain(connection) => connection,
            Transport::Tls { stream, .. } => &mut **stream,
        })
    }
}

/// Fails after a rotation of the authority, so that those who have a new certificate connect again.
fn check_still_trusted(state: &ConnectionState, handshake: &Handshake) -> io::Result<()> {
    if let Some(Some(certified)) = state.tls.get()
        && let Handshake::Node(tls, _) = handshake
        && !tls.still_trusts(certified)
    {
        return Err(io::Error::other(
            "the CA that signed the client's certificate is no longer trusted; get a new \
             certificate with `cirrus cert issue`, and connect again",
        ));
    }
    Ok(())
}

impl AsyncRead for Opened {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Opened { stream, state, .. } = &mut *self;
        let filled_before = buffer.filled().len();
        match stream {
            Transport::Plain(connection) => {
                ready!(Pin::new(connection).poll_read(context, buffer))?
            }
            Transport::Tls {
                stream,
                unread_byte,
                handshake,
            } => {
                check_still_trusted(state, handshake)?;
                if buffer.remaining() > 0
                    && let Some(byte) = unread_byte.take()
                {
                    buffer.put_slice(&[byte]);
                } else {
                    ready!(Pin::new(stream).poll_read(context, buffer))?;
                }
            }
        }
        state.received(buffer.filled().len() - filled_before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Opened {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.is_write_vectored
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}
