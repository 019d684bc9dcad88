//! A connection over any stream, whether it is one of tokio's or a blocking one.

use std::io;

use bytes::BytesMut;
use cirrus_redis_commands::{Reply, request};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::Error;
use crate::framer::Framer;

/// Each read from the stream has room for at least this many bytes.
const READ_BYTES: usize = 16 << 10;

/// One connection to a server that speaks Redis's protocol.
pub struct Connection<S> {
    stream: S,
    /// The last command of `call`, whose memory the next one reuses.
    outgoing: Vec<u8>,
    /// What has arrived, from the start of the next reply on.
    incoming: BytesMut,
    framer: Framer,
}

impl<S> Connection<S> {
    /// Wraps an open stream, and sends nothing.
    pub fn new(stream: S) -> Connection<S> {
        Connection {
            stream,
            outgoing: Vec::new(),
            incoming: BytesMut::new(),
            framer: Framer::new(),
        }
    }

    /// Takes the next reply, if all of it has arrived.
    fn take_reply(&mut self) -> Result<Option<Reply>, Error> {
        let Some(length) = self.framer.frame(&self.incoming)? else {
            return Ok(None);
        };

        let encoded = self.incoming.split_to(length).freeze();
        match Reply::decode(&encoded) {
            Some((reply, _)) => Ok(Some(reply)),
            None => Err(Error::Malformed(encoded)),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Sends any bytes, such as several commands.
    ///
    /// # Errors
    /// Those of the stream.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Waits for the next reply. Nothing is lost if this is cancelled.
    ///
    /// # Errors
    /// If there is no reply. An error that the server answers with is a reply.
    pub async fn read(&mut self) -> Result<Reply, Error> {
        loop {
            if let Some(reply) = self.take_reply()? {
                return Ok(reply);
            }

            self.incoming.reserve(READ_BYTES);
            let received_bytes = self.stream.read_buf(&mut self.incoming).await?;
            if received_bytes == 0 {
                return Err(Error::Closed);
            }
        }
    }

    /// Sends one command, and waits for the next reply.
    ///
    /// # Errors
    /// Those of [`read`](Self::read).
    pub async fn call(&mut self, words: &[&[u8]]) -> Result<Reply, Error> {
        self.outgoing.clear();
        request::encode(words, &mut self.outgoing);
        self.stream.write_all(&self.outgoing).await?;
        self.stream.flush().await?;

        self.read().await
    }
}

impl<S: io::Read + io::Write> Connection<S> {
    /// Like [`write`](Self::write), for a blocking stream.
    ///
    /// # Errors
    /// Those of the stream.
    pub fn blocking_write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    /// Like [`read`](Self::read), for a blocking stream.
    ///
    /// # Errors
    /// If there is no reply.
    pub fn blocking_read(&mut self) -> Result<Reply, Error> {
        loop {
            if let Some(reply) = self.take_reply()? {
                return Ok(reply);
            }

            let mut piece = [0; READ_BYTES];
            match self.stream.read(&mut piece) {
                Ok(0) => return Err(Error::Closed),
                Ok(length) => self.incoming.extend_from_slice(&piece[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::Connection;
    use crate::{Error, Reply};

    /// Returns a blocking connection to a server that sends this, and then closes it.
    fn receiving(input: &str) -> Connection<VecDeque<u8>> {
        Connection::new(input.bytes().collect())
    }

    #[tokio::test]
    async fn a_call_sends_only_its_own_command_and_takes_an_error_for_a_reply() {
        let (near, mut server) = tokio::io::duplex(1024);
        let mut connection = Connection::new(near);
        server.write_all(b"+PONG\r\n-ERR no\r\n").await.unwrap();

        let first = connection.call(&[b"PING"]).await.unwrap();
        assert_eq!(first, Reply::status("PONG"));
        let second = connection.call(&[b"GET", b"k"]).await.unwrap();
        assert_eq!(second, Reply::Error("ERR no".to_owned()));

        drop(connection);
        let mut sent = String::new();
        server.read_to_string(&mut sent).await.unwrap();
        assert_eq!(sent, "*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
    }

    #[tokio::test]
    async fn a_cancelled_read_loses_nothing() {
        let (near, mut server) = tokio::io::duplex(1024);
        let mut connection = Connection::new(near);

        server.write_all(b"$5\r\nhel").await.unwrap();
        assert!(connection.read().now_or_never().is_none());

        server.write_all(b"lo\r\n").await.unwrap();
        assert_eq!(connection.read().await.unwrap(), Reply::from("hello"));
    }

    #[test]
    fn pushes_and_both_nulls_are_returned_as_they_have_arrived() {
        let mut connection = receiving("$-1\r\n>1\r\n:7\r\n*-1\r\n");
        let push = Reply::Push(vec![Reply::Integer(7)]);
        for expected in [Reply::Null, push, Reply::NullArray] {
            assert_eq!(connection.blocking_read().unwrap(), expected);
        }
    }

    #[test]
    fn a_reply_that_is_cut_off_means_a_closed_connection() {
        for input in ["", "+O", "$5\r\nhel", "*2\r\n:1\r\n"] {
            let outcome = receiving(input).blocking_read();
            assert!(matches!(outcome, Err(Error::Closed)), "{input:?}");
        }
    }

    #[test]
    fn another_protocol_is_noticed_at_its_first_line() {
        let outcome = receiving("HTTP/1.1 400\r\nconnection: close\r\n").blocking_read();
        assert!(matches!(outcome, Err(Error::Malformed(line)) if line == "HTTP/1.1 400\r\n"));
    }
}
