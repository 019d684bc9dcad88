//! A TCP connection to memcached. Its answers consist of lines, some of which announce the length
//! of the data that follows.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::unexpected;
use crate::recorder::OperationError;

pub(super) struct LineConnection {
    stream: TcpStream,
    /// The next request, which has not been sent yet.
    pub(super) outgoing: Vec<u8>,
    incoming: BytesMut,
}

/// Maximum length of a line. Anything longer cannot be a valid answer.
const LINE_BYTES_MAX: usize = 2048;

impl LineConnection {
    pub(super) async fn open(address: &str) -> io::Result<LineConnection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(LineConnection {
            stream,
            outgoing: Vec::new(),
            incoming: BytesMut::new(),
        })
    }

    /// Sends the request, and returns the first line of the answer.
    pub(super) async fn exchange(&mut self) -> Result<Bytes, OperationError> {
        self.stream.write_all(&self.outgoing).await?;
        self.outgoing.clear();
        self.line().await
    }

    /// Reads the next line, and returns it without its line break.
    pub(super) async fn line(&mut self) -> Result<Bytes, OperationError> {
        let mut searched = 0;
        loop {
            if let Some(found) = self.incoming[searched..]
                .windows(2)
                .position(|pair| pair == b"\r\n")
            {
                let line = self.incoming.split_to(searched + found).freeze();
                self.incoming.advance(2);
                return Ok(line);
            }
            // Search the last byte again, since the line break may be split between it and the next
            // one.
            searched = self.incoming.len().saturating_sub(1);
            if searched > LINE_BYTES_MAX {
                return Err(unexpected(&self.incoming));
            }
            self.fill(self.incoming.len() + 1).await?;
        }
    }

    /// Reads the next `length` bytes, and drops the line break after them.
    pub(super) async fn data(&mut self, length: usize) -> io::Result<Bytes> {
        self.fill(length.saturating_add(2)).await?;
        let data = self.incoming.split_to(length).freeze();
        self.incoming.advance(2);
        Ok(data)
    }

    /// Reads until at least this many bytes are buffered.
    async fn fill(&mut self, length: usize) -> io::Result<()> {
        while self.incoming.len() < length {
            if self.stream.read_buf(&mut self.incoming).await? == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the server closed the connection",
                ));
            }
        }
        Ok(())
    }
}
