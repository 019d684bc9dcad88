//! Reads lines and values, and writes replies, in bounded memory and time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::{Permit, Tenant};
use cirrus_platform::Stream;
use cirrus_proto::{Failure, Reason};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use crate::service::Service;

/// A line, a value or a reply up to this size needs no permit.
const SMALL_BYTES: usize = 8 << 10;
/// Maximum length of a line. A get may have thousands of keys.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Why a connection ends.
pub(crate) enum End {
    Closed,
    /// The client gets this line first.
    With(String),
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::With(crate::reply::of_failure(&failure))
    }
}

pub(crate) struct Socket<'s> {
    service: &'s Service,
    stream: BufReader<Box<dyn Stream>>,
    unsent: Vec<u8>,
    /// For the current request.
    permits: Vec<Permit>,
    /// `None` until the client is authenticated.
    pub(crate) tenant: Option<Tenant>,
}

async fn within<T>(
    timeout: Duration,
    transfer: impl Future<Output = io::Result<T>>,
) -> Result<T, End> {
    tokio::time::timeout(timeout, transfer)
        .await
        .or(Err(End::Closed))?
        .or(Err(End::Closed))
}

impl<'s> Socket<'s> {
    pub(crate) fn new(service: &'s Service, stream: Box<dyn Stream>) -> Self {
        Socket {
            service,
            stream: BufReader::with_capacity(SMALL_BYTES, stream),
            unsent: Vec::new(),
            permits: Vec::new(),
            tenant: None,
        }
    }

    fn reserve(&self, bytes: usize) -> Result<Option<Permit>, Failure> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        let unauthenticated = || {
            Failure::too_large(
                Reason::Unauthenticated,
                "a request before the login",
                bytes,
                SMALL_BYTES,
            )
        };
        self.service
            .buffers
            .try_acquire_many(self.tenant.ok_or_else(unauthenticated)?, bytes >> 10)
            .map(Some)
    }

    /// Ends the last request, and returns the next one's line without its end.
    pub(crate) async fn line(&mut self) -> Result<Vec<u8>, End> {
        self.permits.clear();
        if !self.stream.buffer().contains(&b'\n') {
            self.flush().await?;
        }
        if self.stream.fill_buf().await.or(Err(End::Closed))?.first() == Some(&0x80) {
            return Err(End::With(
                "CLIENT_ERROR the binary protocol is not supported".to_owned(),
            ));
        }
        let mut line = Vec::new();
        while line.pop_if(|last| *last == b'\n').is_none() {
            if line.len() >= LINE_BYTES_MAX {
                return Err(End::With(format!(
                    "CLIENT_ERROR the line is longer than {LINE_BYTES_MAX} bytes"
                )));
            }
            let more = line.len().max(SMALL_BYTES);
            self.permits.extend(self.reserve(more)?);
            let mut part = (&mut self.stream).take(more as u64);
            if within(
                self.service.transfer_timeout,
                part.read_until(b'\n', &mut line),
            )
            .await?
                == 0
            {
                return Err(End::Closed);
            }
        }
        line.pop_if(|last| *last == b'\r');
        Ok(line)
    }

    /// Reads a value. One that is refused is skipped, so that the connection can go on.
    pub(crate) async fn value(&mut self, bytes: usize) -> Result<Result<Bytes, Failure>, End> {
        if self.stream.buffer().len() < bytes + 2 {
            self.flush().await?;
        }
        let limit = self.service.gateway.limits().value_bytes;
        let timeout = self.service.transfer_timeout;
        let admitted = if bytes > limit {
            Err(Failure::too_large(
                Reason::ValueTooLarge,
                "value",
                bytes,
                limit,
            ))
        } else {
            self.reserve(bytes)
        };
        let mut value = admitted
            .map(|permit| self.permits.extend(permit))
            .map(|()| vec![0; bytes]);
        let reading = async {
            match &mut value {
                Ok(value) => _ = self.stream.read_exact(value).await?,
                Err(_) => {
                    _ = tokio::io::copy_buf(
                        &mut (&mut self.stream).take(bytes as u64),
                        &mut tokio::io::sink(),
                    )
                    .await?
                }
            }
            self.stream.read_u16().await
        };
        match &within(timeout, reading).await?.to_be_bytes() {
            b"\r\n" => Ok(value.map(Bytes::from)),
            _ => Err(End::With("CLIENT_ERROR bad data chunk".to_owned())),
        }
    }

    /// Adds a reply and its line end to what is sent next.
    pub(crate) fn push(&mut self, reply: impl AsRef<[u8]>) {
        self.unsent.extend_from_slice(reply.as_ref());
        self.unsent.extend_from_slice(b"\r\n");
    }

    pub(crate) async fn flush_if_full(&mut self) -> Result<(), End> {
        if self.unsent.len() < SMALL_BYTES / 2 {
            Ok(())
        } else {
            self.flush().await
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<(), End> {
        let unsent = std::mem::take(&mut self.unsent);
        if unsent.is_empty() {
            return Ok(());
        }
        // An error line would take the place of the replies that are dropped, and some of those
        // report writes.
        let _permit = self.reserve(unsent.len()).or(Err(End::Closed))?;
        let writing = async {
            self.stream.write_all(&unsent).await?;
            self.stream.flush().await
        };
        within(self.service.transfer_timeout, writing).await
    }
}
