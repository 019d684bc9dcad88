//! memcached, through its text protocol, with one connection for each client.
//!
//! Source: memcached's `doc/protocol.txt`.

use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;

use super::line_connection::LineConnection;
use super::{Driver, Session, patiently, unexpected};
use crate::recorder::OperationError;

/// A memcached server.
pub(crate) struct MemcachedDriver {
    address: String,
}

impl MemcachedDriver {
    pub(crate) async fn connect(
        endpoints: &[String],
        patience: Duration,
    ) -> anyhow::Result<MemcachedDriver> {
        let address = endpoints[0].clone();
        patiently(patience, &format!("memcached at {address}"), async || {
            version(&mut LineConnection::open(&address).await?)
                .await
                .map_err(|error| anyhow::anyhow!(error.message))
        })
        .await?;
        Ok(MemcachedDriver { address })
    }
}

impl Driver for MemcachedDriver {
    type Session = MemcachedSession;

    async fn session(&self, _: usize) -> anyhow::Result<MemcachedSession> {
        let connection = Some(LineConnection::open(&self.address).await?);
        Ok(MemcachedSession {
            address: self.address.clone(),
            connection,
        })
    }
}

/// One client of memcached.
pub(crate) struct MemcachedSession {
    address: String,
    /// The client's connection. It is `None` after any error, since the rest of an answer may still
    /// arrive on the old connection. In that case, the next request opens a new one.
    connection: Option<LineConnection>,
}

impl MemcachedSession {
    /// Takes the connection, or opens a new one. The caller puts it back only after a success.
    async fn connection(&mut self) -> Result<LineConnection, OperationError> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => Ok(LineConnection::open(&self.address).await?),
        }
    }
}

impl Session for MemcachedSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        let mut connection = self.connection().await?;
        set(&mut connection, &key, &value).await?;
        self.connection = Some(connection);
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        let mut connection = self.connection().await?;
        let value = get(&mut connection, &key).await?;
        self.connection = Some(connection);
        Ok(value.map(|value| value.len()))
    }
}

async fn version(connection: &mut LineConnection) -> Result<(), OperationError> {
    connection.outgoing.extend_from_slice(b"version\r\n");
    let line = connection.exchange().await?;
    if line.starts_with(b"VERSION ") {
        Ok(())
    } else {
        Err(unexpected(&line))
    }
}

async fn set(
    connection: &mut LineConnection,
    key: &[u8],
    value: &[u8],
) -> Result<(), OperationError> {
    connection.outgoing.extend_from_slice(b"set ");
    connection.outgoing.extend_from_slice(key);
    // No flags, and no expiry.
    write!(connection.outgoing, " 0 0 {}\r\n", value.len())?;
    connection.outgoing.extend_from_slice(value);
    connection.outgoing.extend_from_slice(b"\r\n");
    let line = connection.exchange().await?;
    if &line[..] == b"STORED" {
        Ok(())
    } else {
        Err(unexpected(&line))
    }
}

async fn get(connection: &mut LineConnection, key: &[u8]) -> Result<Option<Bytes>, OperationError> {
    connection.outgoing.extend_from_slice(b"get ");
    connection.outgoing.extend_from_slice(key);
    connection.outgoing.extend_from_slice(b"\r\n");
    let line = connection.exchange().await?;
    if &line[..] == b"END" {
        return Ok(None);
    }

    let Some(length) = announced_length(&line, key) else {
        return Err(unexpected(&line));
    };
    let value = connection.data(length).await?;
    let end = connection.line().await?;
    if &end[..] == b"END" {
        Ok(Some(value))
    } else {
        Err(unexpected(&end))
    }
}

/// Returns the length in the line `VALUE <key> <flags> <length>`, if the line is one for this key.
fn announced_length(line: &[u8], key: &[u8]) -> Option<usize> {
    let mut words = line.split(|&byte| byte == b' ');
    if words.next()? != b"VALUE" || words.next()? != key {
        return None;
    }
    let _flags = words.next()?;
    let length = words.next()?;
    std::str::from_utf8(length).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
