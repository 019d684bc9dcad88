//! Redis: GET, SET and a script through EVALSHA, with one connection for each client.
//!
//! This file implements the protocol (RESP2) itself, since compiling the crate `redis` and its
//! dependencies took 5 % of the time of a clean build.

use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;

use super::line_connection::{LineConnection, unexpected};
use super::{Driver, Session, patiently};
use crate::recorder::OperationError;
use crate::workload::Operation;

/// The same read-modify-write of two keys as the procedure that Cirrus runs.
const INCREMENT_SCRIPT: &str = "\
local sum = tonumber(redis.call('GET', KEYS[1]) or '0') + tonumber(ARGV[1])
redis.call('SET', KEYS[1], sum)
local total = '{' .. KEYS[1] .. '}/total'
redis.call('SET', total, tonumber(redis.call('GET', total) or '0') + tonumber(ARGV[1]))
return sum
";

/// A Redis server.
pub(crate) struct RedisDriver {
    address: String,
    /// The script's hash, as returned by SCRIPT LOAD. It is the same on every server.
    script_sha1: parking_lot::Mutex<Bytes>,
}

impl RedisDriver {
    pub(crate) async fn connect(
        endpoints: &[String],
        patience: Duration,
    ) -> anyhow::Result<RedisDriver> {
        let address = endpoints[0].clone();
        patiently(
            patience,
            &format!("redis at {address}"),
            async || match query(&mut LineConnection::open(&address).await?, &[b"PING"]).await {
                Ok(_) => Ok(()),
                Err(error) => Err(anyhow::anyhow!(error.message)),
            },
        )
        .await?;
        Ok(RedisDriver {
            address,
            script_sha1: parking_lot::Mutex::default(),
        })
    }
}

impl Driver for RedisDriver {
    type Session = RedisSession;

    async fn prepare(&self, operation: Operation) -> anyhow::Result<()> {
        if operation == Operation::Call {
            let mut connection = LineConnection::open(&self.address).await?;
            let loaded = query(
                &mut connection,
                &[b"SCRIPT", b"LOAD", INCREMENT_SCRIPT.as_bytes()],
            )
            .await;
            match loaded.map_err(|error| anyhow::anyhow!(error.message))? {
                Reply::Value(Some(sha1)) => *self.script_sha1.lock() = sha1,
                other => anyhow::bail!("SCRIPT LOAD answered {other:?}"),
            }
        }
        Ok(())
    }

    async fn session(&self, _: usize) -> anyhow::Result<RedisSession> {
        let connection = Some(LineConnection::open(&self.address).await?);
        Ok(RedisSession {
            address: self.address.clone(),
            connection,
            script_sha1: self.script_sha1.lock().clone(),
        })
    }
}

/// One client of Redis.
pub(crate) struct RedisSession {
    address: String,
    /// The client's connection. It is `None` after any error, until the next request opens a new
    /// one.
    connection: Option<LineConnection>,
    script_sha1: Bytes,
}

impl RedisSession {
    async fn query(&mut self, words: &[&[u8]]) -> Result<Reply, OperationError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => LineConnection::open(&self.address).await?,
        };
        let reply = query(&mut connection, words).await?;
        self.connection = Some(connection);
        Ok(reply)
    }
}

impl Session for RedisSession {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), OperationError> {
        match self.query(&[b"SET", &key, &value]).await? {
            Reply::Status(ok) if &ok[..] == b"OK" => Ok(()),
            other => Err(other.wrong()),
        }
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<usize>, OperationError> {
        match self.query(&[b"GET", &key]).await? {
            Reply::Value(value) => Ok(value.map(|value| value.len())),
            other => Err(other.wrong()),
        }
    }

    async fn call(&mut self, key: Bytes) -> Result<(), OperationError> {
        let sha1 = self.script_sha1.clone();
        match self.query(&[b"EVALSHA", &sha1, b"1", &key, b"1"]).await? {
            Reply::Integer(1..) => Ok(()),
            other => Err(other.wrong()),
        }
    }
}

/// The replies that these commands can get.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Status(Bytes),
    Integer(i64),
    Value(Option<Bytes>),
}

impl Reply {
    fn wrong(&self) -> OperationError {
        OperationError::new("WRONG_RESULT", format!("the server answered {self:?}"))
    }
}

async fn query(connection: &mut LineConnection, words: &[&[u8]]) -> Result<Reply, OperationError> {
    write!(connection.outgoing, "*{}\r\n", words.len())?;
    for word in words {
        write!(connection.outgoing, "${}\r\n", word.len())?;
        connection.outgoing.extend_from_slice(word);
        connection.outgoing.extend_from_slice(b"\r\n");
    }
    let line = connection.exchange().await?;
    let number = || {
        std::str::from_utf8(&line[1..])
            .ok()
            .and_then(|digits| digits.parse::<i64>().ok())
    };
    match line.first() {
        Some(b'+') => Ok(Reply::Status(line.slice(1..))),
        Some(b':') => number()
            .map(Reply::Integer)
            .ok_or_else(|| unexpected(&line)),
        Some(b'$') => match number().map(usize::try_from) {
            Some(Ok(length)) => Ok(Reply::Value(Some(connection.data(length).await?))),
            Some(Err(_)) => Ok(Reply::Value(None)),
            None => Err(unexpected(&line)),
        },
        _ => Err(unexpected(&line)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that expects these requests in this order, and sends the answer to each.
    async fn server(exchanges: &'static [(&'static str, &'static str)]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for (request, answer) in exchanges {
                let mut received = vec![0; request.len()];
                stream.read_exact(&mut received).await.unwrap();
                // A wrong request closes the connection, which fails the test.
                if received != request.as_bytes() {
                    return;
                }
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn requests_and_replies_are_resp() {
        let address = server(&[
            (
                "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\n\r\n\r\n\r\n",
                "+OK\r\n",
            ),
            ("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "$4\r\n\r\n\r\n\r\n"),
            ("*2\r\n$3\r\nGET\r\n$1\r\nx\r\n", "$-1\r\n"),
            (
                "*5\r\n$7\r\nEVALSHA\r\n$2\r\nab\r\n$1\r\n1\r\n$1\r\nk\r\n$1\r\n1\r\n",
                ":7\r\n",
            ),
            ("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "-LOADING the dataset\r\n"),
        ])
        .await;
        let mut session = RedisSession {
            address,
            connection: None,
            script_sha1: Bytes::from_static(b"ab"),
        };
        let key = Bytes::from_static(b"k");
        session
            .put(key.clone(), Bytes::from_static(b"\r\n\r\n"))
            .await
            .unwrap();
        assert_eq!(session.get(key.clone()).await.unwrap(), Some(4));
        assert_eq!(session.get(Bytes::from_static(b"x")).await.unwrap(), None);
        session.call(key.clone()).await.unwrap();
        assert_eq!(session.get(key).await.unwrap_err().kind, "LOADING");
    }
}
